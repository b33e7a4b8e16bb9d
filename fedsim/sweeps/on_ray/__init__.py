"""Sends the runs of a sweep or a study to the nodes of a Ray cluster, and stores what comes back."""
