"""Writes the files of a study's folder, and reads what a repeated study takes from them."""
