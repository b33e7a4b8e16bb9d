"""Tables as people save them: ``reading/`` makes a ``Table`` of files, and ``converting/`` a data set of its columns.

The top has what both use: the table itself, its settings, and its numbers.
"""
