"""Decides which examples are held out or form a fold, and reads which client has which examples."""
