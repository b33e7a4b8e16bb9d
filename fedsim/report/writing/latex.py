"""Writes tables for LaTeX. They need only the package booktabs, and compile with pdflatex for any labels."""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, groupby, takewhile

from fedsim.core.errors import one_line
from fedsim.report.wording.tables import Cell, PaperTable, TextTable
from fedsim.runs.grouping.rounding import NONE

_TOGETHER = 6
"""So many columns of results are never split."""

_PAGE, _TINY_PAGE = 43.0, 48.0
"""Width of the text of the class ``article`` with one column, in em of the sizes ``scriptsize`` and ``tiny``."""

_GAP = 0.6
"""The least space between two columns in em."""

_LABEL, _HEADING = 13.0, 7.0
"""Widths in em above which the label of a row, and another text, get line breaks."""

_BOLD = 1.15
"""Bold type is so much wider."""

_LINES = 32
"""Number of lines of a table that fit on a narrow page below a caption of ten lines."""

_ROW_NAMES = ("baseline", "target", "settings")
"""The columns of a text table that name a row, besides the first."""

_WAITING_TABLES = 16

_MARKS = {"best": r"\textbf{%s}", "tied": r"\underline{%s}", "": "%s"}

_PARTS = re.compile(r" (?=\()|(?<=,) ")
"""The places where a result may break: before its interval, and in a list."""

# Each table has its own definitions, so that it can be copied alone. Scaling would need the package graphicx.
_FIT = r"""% Narrower gaps and smaller fonts, until the table fits the line.
\def\fedsimfit#1{\sbox0{\fedsimtable}\ifdim\wd0>\linewidth#1\setlength{\tabcolsep}{0.3em}\fi}
\fedsimfit{}\fedsimfit{\scriptsize}\fedsimfit{\fontsize{6}{7}\selectfont}\fedsimfit{\tiny}
\par\medskip\fedsimtable"""

# Only when LaTeX has read the whole .aux file is it known whether the document has a label, before or after the table.
# The file is read again at the end of the document, where \AtBeginDocument is an error. @cref is for cleveref.
_ALIAS = r"""% \fedsimalias{A}{B} makes A a second name of the label B, unless the document has a label A.
\begingroup\makeatletter
\gdef\fedsim@let#1#2{\unexpanded{\global\expandafter\let\csname r@\detokenize{#1}\expandafter\endcsname
  \csname r@\detokenize{#2}\endcsname}}
\gdef\fedsimalias#1#2{\if@filesw\immediate\write\@auxout{\unexpanded{\ifx\@onlypreamble\@notprerr\else
  \AtBeginDocument}{\unexpanded{\ifcsname r@\detokenize{#1}\endcsname\else}%
  \fedsim@let{#1}{#2}\fedsim@let{#1@cref}{#2@cref}\noexpand\fi}\noexpand\fi}\fi}
\endgroup"""

_EMS = {
    **dict.fromkeys("ijl.,:;!'|[] ", 0.32), **dict.fromkeys("frst()-I", 0.42), **dict.fromkeys("0123456789ace", 0.5),
    **dict.fromkeys("mw%±<>=+#&", 0.85), **dict.fromkeys("MW@", 1.05), "\N{EN DASH}": 0.5,
}  # fmt: skip
"""Upper bounds for the widths of characters in LaTeX's default font, which is wider than Times."""

SYMBOLS = {
    **{each: f"\\{each}" for each in "&%$#_{}"},
    **{each: f"{{{each}}}" for each in "[]*"},  # after \\ they would be its arguments
    **{each: f"${each}$" for each in "<>|"},
    "\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "`": r"\`{}",
    '"': r"\texttt{\char34}",
    "±": r"$\pm$", "\u00d7": r"$\times$", "·": r"$\cdot$", "\u2212": "$-$", "≤": r"$\leq$", "≥": r"$\geq$",
    "→": r"$\to$", "←": r"$\leftarrow$", "↑": r"$\uparrow$", "↓": r"$\downarrow$", "↔": r"$\leftrightarrow$",
    "⇒": r"$\Rightarrow$", "⇐": r"$\Leftarrow$", "⇑": r"$\Uparrow$", "⇓": r"$\Downarrow$", "⇔": r"$\Leftrightarrow$",
    "↗": r"$\nearrow$", "↘": r"$\searrow$", "↖": r"$\nwarrow$", "↙": r"$\swarrow$", "↕": r"$\updownarrow$",
    "⟶": r"$\longrightarrow$", "⟵": r"$\longleftarrow$", "↦": r"$\mapsto$", "≠": r"$\neq$", "√": r"$\surd$",
    "\N{SCRIPT SMALL L}": r"$\ell$",
    "≈": r"$\approx$", "∞": r"$\infty$", "°": r"$^\circ$", "…": r"\ldots{}", "†": r"\dag{}",
    "\u2013": "--", "—": "---", "\u2018": "`", "\u2019": "'", "“": "``", "”": "''", "ß": r"\ss{}", "ø": r"\o{}",
    "Ø": r"\O{}", "ł": r"\l{}", "Ł": r"\L{}", "æ": r"\ae{}", "Æ": r"\AE{}",
}  # fmt: skip
"""Characters that LaTeX would read as commands, or that its default fonts lack, with the code that prints them."""

_SCRIPTS = {"<super>": r"\textsuperscript{%s}", "<sub>": r"\textsubscript{%s}"}

ACCENTS = dict(
    zip("\u0300\u0301\u0302\u0303\u0304\u0306\u0307\u0308\u030a\u030b\u030c\u0327", "`'^~=u.\"rHvc", strict=True)
)
"""The command for each combining accent."""

GREEK = re.compile(
    "GREEK (?:SMALL LETTER (?!OMICRON)"
    "|(CAPITAL) LETTER (?=GAMMA|DELTA|THETA|LAMDA|XI|PI|SIGMA|UPSILON|PHI|PSI|OMEGA))(\\w+)"
)
"""Unicode names of the Greek letters that have a command."""


def as_paper_latex(tables: Sequence[PaperTable], warnings: Sequence[str] = (), study: str = "") -> str:
    """Return a ``table*`` for each table. What does not fit a narrow page continues below, or in a further table.

    A table has a label such as ``tab:STUDY:time``, and also ``tab:time`` unless the document has that label.
    """
    lines, aliases = list[str](), []
    for table in tables:
        for name, code in _floats(table, study):
            lines += code
            if study:
                aliases.append(rf"\fedsimalias{{tab:{name}}}{{{_label(study, name)}}}")
    # The aliases come last and outside the tables, so that a table can be copied without them.
    return _document([*_preamble(warnings), *lines, *([_ALIAS, *aliases] if aliases else ())])


def as_latex(
    tables: Sequence[TextTable], warnings: Sequence[str] = (), study: str = "", name: str = "report", notice: str = ""
) -> str:
    """Return a ``table*`` for each table, with its heading and notes as the caption. Warnings are comments.

    With the name of a ``study``, the tables have the labels ``tab:STUDY:NAME-1`` and so on. Each caption begins with
    the ``notice``.
    """
    converted = []
    for place, table in enumerate(tables, 1):
        caption = " ".join([notice, *(f"{text.removesuffix('.')}." for text in (table.heading, *table.notes))])
        rows = [list(map(Cell, row)) for row in table.rows]
        keys = 1 + len(list(takewhile(_ROW_NAMES.__contains__, table.columns[1:])))
        converted.append(PaperTable(f"{name}-{place}" if study else "", caption, table.columns, {"": rows}, keys=keys))
    return as_paper_latex(converted, warnings, study)


def _floats(table: PaperTable, study: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the name and the code of a ``table*`` for each page."""
    name, caption = table.name, _breakable(table.caption.strip(), _LABEL)
    for number, tabulars in enumerate(_pages(_with_setting(_with_dashes(table))), 1):
        body = "\\\\[\\medskipamount]\n".join(tabulars)
        if len(tabulars) > 1:  # measured together, the pieces get the same font
            body = f"\\shortstack{{%\n{body}}}"
        lines = [r"\begin{table*}", r"\centering", rf"\caption{{{caption}}}"]
        if name:
            lines.append(rf"\label{{{_label(study, name)}}}")
        lines += [r"\footnotesize", r"\setlength{\tabcolsep}{0.5em}", r"\def\fedsimtable{%", body + "%", "}", _FIT]
        yield name, [*lines, r"\end{table*}"]
        caption = "Continued."
        if name:
            name, caption = f"{table.name}-{number + 1}", rf"Table~\ref{{{_label(study, table.name)}}}, continued."


def _with_setting(table: PaperTable) -> PaperTable:
    """Return a table whose headings name its setting: above the values, before each, or else in the corner."""
    if not table.setting:
        return table
    if not any(table.above.values()):
        return table._replace(above=dict.fromkeys(range(1, len(table.columns)), table.setting))
    corner, *values = table.columns
    named = [f"{table.setting} = {each}" if each and table.above[at] else each for at, each in enumerate(values, 1)]
    if max(map(_ems, named)) <= _HEADING:
        return table._replace(columns=[corner, *named])
    return table._replace(columns=[f"{corner} / {table.setting}", *values])


def _with_dashes(table: PaperTable) -> PaperTable:
    """Return a table whose intervals of positive numbers have a dash for the word "to", so that more columns fit."""

    def short(cell: Cell) -> Cell:
        return cell._replace(text=re.sub(r"^([\d.]+ \([\d.]+) to ([\d.]+\))$", "\\1\N{EN DASH}\\2", cell.text))

    sections = {title: [[row[0], *map(short, row[1:])] for row in rows] for title, rows in table.sections.items()}
    return table._replace(sections=sections)


def _label(study: str, name: str) -> str:
    """Return a label with only such characters as are safe in any document. Other letters become their numbers."""
    safe = re.sub(r"[^\w.-]+|_", "-", unicodedata.normalize("NFC", study))
    safe = "".join(each if each.isascii() else f"u{ord(each):04x}" for each in safe)
    return f"tab:{safe}:{name}" if study else f"tab:{name}"


def _pages(table: PaperTable) -> list[list[str]]:
    """Return the code of the tabulars on each page."""
    wide, narrow = zip(*(_column_widths(table, index) for index in range(len(table.columns))), strict=True)
    most = max(_LINES // 3, min(_LINES, _LINES + 10 - len(table.caption) // 60))
    pages: list[list[str]] = [[]]
    used = 0
    for piece in _pieces(table, narrow):
        widths = [wide[index] for index in piece]
        if _total(widths) > _PAGE:
            widths[table.keys :] = [narrow[index] for index in piece[table.keys :]]
        if _total(widths) > _TINY_PAGE:
            widths = [narrow[index] for index in piece]
        while _total(widths) > _TINY_PAGE:
            widths = [min(each, max(widths) - 0.1) for each in widths]
        for tabular, height in _tabulars(table, piece, widths, most):
            if pages[-1] and used + height > most:
                pages, used = [*pages, []], 0
            pages[-1].append("\n".join(tabular))
            used += height + 1
    return pages


def _total(widths: Sequence[float]) -> float:
    return sum(widths) + _GAP * (len(widths) - 1)


def _column_widths(table: PaperTable, index: int) -> tuple[float, float]:
    """Return the width of a column in em, with few line breaks and with all that read well."""
    cells = [row[index] for rows in table.sections.values() for row in rows]
    name, above = table.columns[index], table.above.get(index, "")
    least = max(_longest_word(name), _longest_word(above) / max(1, list(table.above.values()).count(above)), 2.0)
    wide = min(_LABEL, max(least, min(_ems(name), _HEADING if index else _LABEL), *map(_cell_ems, cells)))
    if index < table.keys:
        parts = [_HEADING, _ems(table.setting) if name.endswith(table.setting) else 0.0]
        parts += [_longest_word(cell.text) for cell in cells]
    else:
        parts = [_cell_ems(part) for cell in cells for part in _parts(cell)]
    return wide, min(wide, max([least, *parts]))


def _longest_word(text: str) -> float:
    return min(_LABEL, max(map(_ems, text.split()), default=0.0))


def _cell_ems(cell: Cell) -> float:
    return _ems(cell.text) * (_BOLD if cell.mark == "best" else 1)


def _parts(cell: Cell) -> list[Cell]:
    """Return the lines of a result in a narrow column. The first has its mark."""
    first, *others = _PARTS.split(cell.text)
    return [Cell(first, cell.mark), *map(Cell, others)]


def _pieces(table: PaperTable, widths: Sequence[float]) -> list[list[int]]:
    """Return the numbers of the columns in each piece. Those below one heading only part if they do not fit alone."""
    keys = list(range(table.keys))

    def fits(results: Sequence[int]) -> bool:
        return _total([widths[index] for index in (*keys, *results)]) <= _TINY_PAGE

    blocks = []
    for _, below in groupby(range(table.keys, len(widths)), lambda index: table.above.get(index) or index):
        blocks += _joined([[index] for index in below], fits)
    return [keys + results for results in _joined(blocks, fits)]


def _joined(blocks: list[list[int]], fits: Callable[[Sequence[int]], bool]) -> list[list[int]]:
    """Join blocks of columns to as few pieces as fit, with about equally many blocks."""
    if len(whole := list(chain(*blocks))) <= _TOGETHER:
        return [whole]
    for count in range(1, len(blocks)):
        size = math.ceil(len(blocks) / count)
        pieces = [list(chain(*blocks[start : start + size])) for start in range(0, len(blocks), size)]
        if all(map(fits, pieces)):
            return pieces
    return blocks


def _tabulars(
    table: PaperTable, piece: Sequence[int], widths: Sequence[float], most: int
) -> Iterator[tuple[list[str], int]]:
    """Yield the code and the height of a piece with the rows that fit into ``most`` lines, then with the next rows."""
    head, head_height = _head(table, piece, widths)
    end = [r"\bottomrule", r"\end{tabular}"]
    body: list[str] = []
    used = head_height + 1
    for title, rows in table.sections.items():
        heading, title_height = _section_heading(title, widths)
        for number, row in enumerate(rows):
            code, height = _row([row[index] for index in piece], widths, "t")
            needed = height
            if number == 0:
                needed += title_height
            if body and used + needed > most:
                yield [*head, *body, *end], used
                body, used = [], head_height + 1
            if not number or not body:
                body, used = [*body, *heading], used + title_height + 1
            body, used = [*body, code], used + height
    yield [*head, *body, *end], used


def _head(table: PaperTable, piece: Sequence[int], widths: Sequence[float]) -> tuple[list[str], int]:
    """Return the code of a piece up to the names of its columns, and its height in lines."""
    names, height = _row([Cell(table.columns[index]) for index in piece], widths, "b")
    spanner, spanner_height = _spanner(table, piece, widths)
    start = [rf"\begin{{tabular}}{{@{{}}l{'r' * (len(piece) - 1)}@{{}}}}", r"\toprule"]
    return [*start, *spanner, names], height + spanner_height


def _section_heading(title: str, widths: Sequence[float]) -> tuple[list[str], int]:
    """Return the code of a rule and of a title across all columns, and the title's height in lines."""
    if not title:
        return [r"\midrule"], 0
    whole = max(_total(widths), 2 * _LABEL)
    name, height = _box(title, whole, r"\raggedright", "t")
    return [r"\midrule", rf"\multicolumn{{{len(widths)}}}{{@{{}}l@{{}}}}{{\itshape {name}}} \\"], height


def _spanner(table: PaperTable, piece: Sequence[int], widths: Sequence[float]) -> tuple[list[str], int]:
    """Return the code of the upper headings of a piece, and their height in lines."""
    cells, rules, heights = [], [], []
    for text, below in groupby(range(len(piece)), lambda place: table.above.get(piece[place], "")):
        places = list(below)
        if not text:
            cells += [""] * len(places)
            continue
        spare = max(0.0, _PAGE - _total(widths)) * len(places) / len(piece)
        own = _total([widths[place] for place in places])
        name, height = _box(text, max(own, min(_LABEL, own + spare)), r"\centering", "b")
        column, trim = ("c@{}", "l") if places[-1] == len(piece) - 1 else ("c", "lr")
        cells.append(rf"\multicolumn{{{len(places)}}}{{{column}}}{{{name}}}")
        rules.append(rf"\cmidrule({trim}){{{places[0] + 1}-{places[-1] + 1}}}")
        heights.append(height)
    if not rules:
        return [], 0
    return [" & ".join(cells).removesuffix(" & ") + r" \\", "".join(rules)], max(heights)


def _row(cells: Sequence[Cell], widths: Sequence[float], alignment: str) -> tuple[str, int]:
    """Return the code of a row, and its height in lines."""
    first = _box(cells[0].text, widths[0], r"\raggedright", alignment)
    others = (_cell(cell, width, alignment) for cell, width in zip(cells[1:], widths[1:], strict=True))
    codes, heights = zip(first, *others, strict=True)
    return " & ".join(codes) + r" \\", max(heights)


def _cell(cell: Cell, width: float, alignment: str) -> tuple[str, int]:
    """Return the code of a cell that is at most ``width`` em wide, and a bound for its number of lines."""
    if cell.text == NONE:
        return "--", 1
    if _cell_ems(cell) <= width:
        return _MARKS[cell.mark] % latex_text(cell.text), 1
    if max(map(_cell_ems, parts := _parts(cell))) <= width:
        lines = r"\\".join(_MARKS[mark] % latex_text(text) for text, mark in parts)
        return _parbox(lines, width, r"\raggedleft", alignment), len(parts)
    code, height = _box(cell.text, width / (_BOLD if cell.mark == "best" else 1), r"\raggedleft", alignment)
    return _MARKS[cell.mark] % code, height


def _box(text: str, width: float, ragged: str, alignment: str) -> tuple[str, int]:
    """Return the code of a text that is at most ``width`` em wide, and a bound for its number of lines."""
    if _ems(text) <= width:
        return latex_text(text), 1
    return _parbox(_breakable(text, width), width, ragged, alignment), math.ceil(1.3 * _ems(text) / width)


def _parbox(code: str, width: float, ragged: str, alignment: str) -> str:
    return rf"\parbox[{alignment}]{{{width:.2f}em}}{{{ragged}\strut {code}\strut}}"


def _breakable(text: str, width: float) -> str:
    """Return code in which words that are wider than ``width`` em may break, best after punctuation."""
    words = []
    for word in unicodedata.normalize("NFC", one_line(text)).split(" "):
        pieces = (latex_text(each) + (r"\allowbreak{}" if each in "-_.,=/" else r"\penalty300{}") for each in word)
        words.append(latex_text(word) if _ems(word) <= width else "".join(pieces))
    return " ".join(words).replace(r" \%", r"\,\%")


def _ems(text: str) -> float:
    """Return a bound for the printed width of a text."""
    return sum(
        _EMS.get(each) or (0.8 if each.isupper() else 0.57)
        if each.isascii() or each in _EMS
        else 0.7 * len(code) if (code := _character(each)).startswith("(U+") else 0.9
        for each in _with_minus(text)
    )  # fmt: skip


def _document(lines: Sequence[str]) -> str:
    """Return lines as a text. LaTeX fails if too many tables wait for a page, so these are printed in between."""
    ends = [number for number, line in enumerate(lines) if line == r"\end{table*}"]
    breaks = ends[_WAITING_TABLES - 1 : -1 : _WAITING_TABLES]
    text = ""
    for number, line in enumerate(lines):
        text += f"{line}\n"
        if number in breaks:
            text += "\\clearpage\n"
    return text


def _preamble(warnings: Sequence[str]) -> list[str]:
    comments = [f"% Warning: {one_line(line).encode('ascii', 'backslashreplace').decode()}" for line in warnings]
    return [r"% Needs \usepackage{booktabs}.", *comments]


def latex_text(text: str) -> str:
    """Return code in ASCII that prints a text. A character without a command is printed as its number, like U+4E2D."""
    text = _with_minus(text)
    # Two hyphens or apostrophes would become one dash or quotation mark.
    return "".join(
        _character(each) + ("{}" if each in "-'" and text[index + 1 : index + 2] == each else "")
        for index, each in enumerate(text)
    )


def _with_minus(text: str) -> str:
    return re.sub(r"(?<![^\s(])-(?=\d)", "\N{MINUS SIGN}", unicodedata.normalize("NFC", one_line(text)))


def _character(character: str) -> str:
    if character in SYMBOLS or character.isascii():
        return SYMBOLS.get(character, character)
    form, plain = unicodedata.decomposition(character).partition(" ")[0], unicodedata.normalize("NFKC", character)
    if form in _SCRIPTS:
        return _SCRIPTS[form] % "".join(map(_character, plain))
    if form == "<fraction>":
        above, _, below = plain.partition("\N{FRACTION SLASH}")
        return f"$\\frac{{{above}}}{{{below}}}$"
    letter, *accents = list(unicodedata.normalize("NFKD", character))
    if letter.isascii() and letter.isalnum() and all(each in ACCENTS for each in accents):
        for accent in accents:
            letter = f"\\{ACCENTS[accent]}{{{letter}}}"
        return letter
    if not accents and (greek := GREEK.fullmatch(unicodedata.name(letter, ""))):
        name = greek[2].lower().replace("lamda", "lambda")
        if "\N{GREEK CAPITAL LETTER ALPHA}" <= letter <= "\N{GREEK SMALL LETTER OMEGA}":
            return f"$\\{name.capitalize() if greek[1] else name}$"
    return f"(U+{ord(character):04X})"
