"""The command ``fedsim report``: compares groups of runs in tables, figures and an HTML page.

The runs of a *group* differ only in their seed. A report shows how much time, how many rounds and how much traffic each
group needs to reach a *target*, such as an accuracy of 0.8.

Imports go in one direction: ``computed`` has the numbers, ``wording`` turns them into sentences and tables of texts,
and ``writing`` lays these out in each format. The modules beside these folders join them: ``making`` makes a report,
which is a ``result``, or ``scenarios`` for a study with several cases. ``base`` prints and writes both. ``sites`` is
the report by site, and ``results_table`` the table with standard deviations. ``choosing`` picks tuned settings.
"""

from fedsim.report.command import main, parse_levels
from fedsim.report.making import make_report
from fedsim.report.result import Report
from fedsim.report.results_table import ResultsTable
from fedsim.report.scenarios import ScenarioReport
from fedsim.report.sites import SiteReport
from fedsim.report.wording.tables import TextTable, heading, text_tables
from fedsim.report.writing.formats import as_csv, as_markdown
from fedsim.report.writing.latex import as_latex
from fedsim.report.writing.page import as_page
from fedsim.report.writing.terminal import print_rich, printable

__all__ = [
    "Report",
    "ResultsTable",
    "ScenarioReport",
    "SiteReport",
    "TextTable",
    "as_csv",
    "as_latex",
    "as_markdown",
    "as_page",
    "heading",
    "main",
    "make_report",
    "parse_levels",
    "print_rich",
    "printable",
    "text_tables",
]
