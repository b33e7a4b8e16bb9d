"""What a run, a sweep or a study will cost: the pilot of one run, the totals of many, and the result of a dry run."""
