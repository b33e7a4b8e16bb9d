"""Words and shows messages: warnings and their repeats, hints, lists of names, and lines for a terminal."""
