"""``--estimate`` for a sweep or a study: chooses pilots, runs them as the launcher would, and adds up the runs."""
