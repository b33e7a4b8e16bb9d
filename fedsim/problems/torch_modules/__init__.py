"""Copies, checks and calls the torch modules of users."""
