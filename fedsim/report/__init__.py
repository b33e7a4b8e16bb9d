"""The command ``fedsim report``: compares groups of runs in tables, figures and an HTML page.

The runs of a *group* differ only in their seed. A report shows how much time, how many rounds and how much traffic each
group needs to reach a *target*, such as an accuracy of 0.8.

``command`` is the command, and ``comparison`` computes the numbers. ``tables`` turns the numbers into readable tables,
``formats`` writes them for the terminal, as Markdown and as CSV, and ``page`` as a page.
"""

from fedsim.report.command import main, parse_levels
from fedsim.report.formats import as_csv, as_markdown, print_rich, printable
from fedsim.report.page import as_page
from fedsim.report.tables import TextTable, heading, text_tables

__all__ = [
    "TextTable",
    "as_csv",
    "as_markdown",
    "as_page",
    "heading",
    "main",
    "parse_levels",
    "print_rich",
    "printable",
    "text_tables",
]
