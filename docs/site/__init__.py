"""Builds the documentation site with Sphinx: ``make docs``.

The Markdown of the repository is copied to a folder with the same layout (``pages``), so that its relative links work
in both places. The reference (``api``, ``commands``, ``settings``, ``strategies``, ``columns``) and the executed
``notebooks`` are written beside it, and ``navigation`` adds the tables of contents.
"""
