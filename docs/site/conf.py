"""Settings of Sphinx."""

from pathlib import Path

from docs.site.redirects import moved_pages
from fedsim import __version__

project = "fedsim"
release = __version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "docs.site.docstrings", "sphinx.ext.napoleon", "sphinx_reredirects"]

# The extension makes the targets relative, so they also work from file://.
redirects = {f"docs/{old[:-3]}": f"/docs/{new[:-3]}.html" for old, new in moved_pages().items()}

myst_heading_anchors = 6
smartquotes = False  # would turn --flag into a dash
highlight_language = "none"
# Pages are written for any Markdown viewer: these accept a jump in the level of headings, and ```csv.
suppress_warnings = ["myst.header", "misc.highlighting_failure"]

autodoc_member_order = "bysource"
autodoc_inherit_docstrings = False
napoleon_numpy_docstring = False
napoleon_use_ivar = True
python_maximum_signature_line_length = 110
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"fedsim {release}"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_copy_source = False
html_show_copyright = False
html_domain_indices = False
html_search_scorer = str(Path(__file__).with_name("scorer.js"))
html_show_search_summary = False  # it fetches the pages, which browsers forbid for file://
