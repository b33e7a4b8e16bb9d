"""What the user and the run have given to a problem: its options, and whether model and data are the user's."""
