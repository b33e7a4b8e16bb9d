"""Writes tables for LaTeX. They need only the package booktabs, and compile with pdflatex for any labels."""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from fedsim.core.errors import one_line
from fedsim.report.tables import NONE, TextTable
from fedsim.report.terminal import fitted, lines_of
from fedsim.runs.grouping.ranking import Mark

WIDTH = 118
"""Number of characters that fit across a page of a paper, 6.75 inches, in the size ``footnotesize``."""

_NARROW_PAGE = 38.0
"""Width of the text of the class ``article`` with one column, in em of the size ``footnotesize``."""

_GAP = 1.0
"""Space between two columns in em."""

_LABEL, _HEADING = 11.0, 7.0
"""Widths in em above which the label of a row, and another text, get line breaks."""

_LINES, _WIDE_LINES = 32, 52
"""Number of lines of a table that fit on a narrow page below a long caption, and on the page of ``WIDTH``."""

_WAITING_TABLES = 16

_MARKS = {"best": r"\textbf{%s}", "tied": r"\underline{%s}", "": "%s"}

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
    **dict.fromkeys("mw%±<>=+#&", 0.85), **dict.fromkeys("MW@", 1.05),
}  # fmt: skip
"""Upper bounds for the widths of characters in LaTeX's default font, which is wider than Times."""

SYMBOLS = {
    **{each: f"\\{each}" for each in "&%$#_{}"},
    **{each: f"{{{each}}}" for each in "[]*"},  # after \\ they would be its arguments
    **{each: f"${each}$" for each in "<>|"},
    "\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "`": r"\`{}",
    '"': r"\texttt{\char34}",
    "±": r"$\pm$", "\u00d7": r"$\times$", "·": r"$\cdot$", "\u2212": "$-$", "≤": r"$\leq$", "≥": r"$\geq$",
    "→": r"$\to$",
    "≈": r"$\approx$", "∞": r"$\infty$", "°": r"$^\circ$", "²": "$^2$", "³": "$^3$", "…": r"\ldots{}", "†": r"\dag{}",
    "\u2013": "--", "—": "---", "\u2018": "`", "\u2019": "'", "“": "``", "”": "''", "ß": r"\ss{}", "ø": r"\o{}",
    "Ø": r"\O{}", "ł": r"\l{}", "Ł": r"\L{}", "æ": r"\ae{}", "Æ": r"\AE{}",
}  # fmt: skip
"""Characters that LaTeX would read as commands, or that its default fonts lack, with the code that prints them."""

ACCENTS = dict(
    zip("\u0300\u0301\u0302\u0303\u0304\u0306\u0307\u0308\u030a\u030b\u030c\u0327", "`'^~=u.\"rHvc", strict=True)
)
"""The command for each combining accent."""

GREEK = re.compile(
    "GREEK (?:SMALL LETTER (?!OMICRON)"
    "|(CAPITAL) LETTER (?=GAMMA|DELTA|THETA|LAMDA|XI|PI|SIGMA|UPSILON|PHI|PSI|OMEGA))(\\w+)"
)
"""Unicode names of the Greek letters that have a command."""


class Cell(NamedTuple):
    """A text in a :class:`PaperTable`."""

    text: str
    mark: Mark = ""


class PaperTable(NamedTuple):
    """A table for a paper. Its first column has the labels of the rows."""

    name: str
    """The end of its ``\\label``."""
    caption: str
    columns: Sequence[str]
    sections: Mapping[str, Sequence[Sequence[Cell]]]
    """The rows below each title, which may be empty."""
    setting: str = ""
    """A heading above several columns."""
    spanned: range | None = None
    """The numbers of these columns; default: all but the first."""


def as_paper_latex(tables: Sequence[PaperTable], warnings: Sequence[str] = (), study: str = "") -> str:
    """Return a ``table*`` for each table. What does not fit a narrow page continues below, or in a further table.

    A table has a label such as ``tab:STUDY:time``, and also ``tab:time`` unless the document has that label.
    """
    lines, aliases = list[str](), []
    for table in tables:
        pages: list[list[list[str]]] = [[]]
        used = 0
        for tabular, height in _tabulars(_with_dashes(table)):
            if pages[-1] and used + height > _LINES:
                pages, used = [*pages, []], 0
            pages[-1].append(tabular)
            used += height + 1
        for number, page in enumerate(pages):
            label, end = _label(study, table.name), f"-{number + 1}" if number else ""
            caption = rf"Table~\ref{{{label}}}, continued." if number else _breakable(table.caption.strip(), _LABEL)
            lines += [r"\begin{table*}", r"\centering", rf"\caption{{{caption}}}"]
            lines += [rf"\label{{{label}{end}}}"]
            aliases += [rf"\fedsimalias{{tab:{table.name}{end}}}{{{label}{end}}}"] if study else []
            lines += [r"\footnotesize", r"\setlength{\tabcolsep}{0.5em}"]
            lines += [line for tabular in page for line in (r"\par\medskip", *tabular)]
            lines.append(r"\end{table*}")
    # The aliases come last and outside the tables, so that a table can be copied without them.
    return _document([*_preamble(warnings), *lines, *([_ALIAS, *aliases] if aliases else ())])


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


def _tabulars(table: PaperTable) -> Iterator[tuple[list[str], int]]:
    """Yield the pieces of a table, each as lines of code and its height in lines."""
    widths = _column_widths(table)
    for piece in _pieces(widths):
        yield from _tabulars_of_piece(table, piece, [widths[index] for index in piece])


def _column_widths(table: PaperTable) -> list[float]:
    """Return the width of each column in em."""
    rows = [row for rows in table.sections.values() for row in rows]
    widths = []
    for index, name in enumerate(table.columns):
        cells = max(_ems(row[index].text) * (1.15 if row[index].mark == "best" else 1) for row in rows)
        words = max((each for each in map(_ems, name.split()) if each <= _LABEL), default=0.0)  # longer ones break
        widths.append(min(_LABEL, max(cells, words, min(_ems(name), _HEADING if index else _LABEL))))
    return widths


def _pieces(widths: Sequence[float]) -> list[list[int]]:
    """Return the numbers of the columns in each piece. Every piece repeats the first column."""
    for count in range(1, len(widths)):  # as few pieces as fit, with about equally many columns
        size = math.ceil((len(widths) - 1) / count)
        pieces = [[0, *range(start, min(start + size, len(widths)))] for start in range(1, len(widths), size)]
        if all(sum(widths[index] + _GAP for index in piece) <= _NARROW_PAGE for piece in pieces):
            break
    return pieces


def _tabulars_of_piece(
    table: PaperTable, piece: Sequence[int], widths: Sequence[float]
) -> Iterator[tuple[list[str], int]]:
    """Yield the columns of a piece with as many rows as fit on a page, and then with the next rows."""
    head, head_height = _head(table, piece, widths)
    end = [r"\bottomrule", r"\end{tabular}"]
    body: list[str] = []
    used = head_height + 1
    for title, rows in table.sections.items():
        heading, title_height = _section_heading(title, widths)
        for number, row in enumerate(rows):
            code, height = _paper_row([row[index] for index in piece], widths, "t")
            needed = height
            if number == 0:
                needed += title_height
            if body and used + needed > _LINES:
                yield [*head, *body, *end], used
                body, used = [], head_height + 1
            if not number or not body:
                body, used = [*body, *heading], used + title_height + 1
            body, used = [*body, code], used + height
    yield [*head, *body, *end], used


def _head(table: PaperTable, piece: Sequence[int], widths: Sequence[float]) -> tuple[list[str], int]:
    """Return the code of a piece up to the names of its columns, and its height in lines."""
    names, height = _paper_row([Cell(table.columns[index]) for index in piece], widths, "b")
    spanner, spanner_height = _spanner(table, piece, widths)
    start = [rf"\begin{{tabular}}{{l{'r' * (len(piece) - 1)}}}", r"\toprule"]
    return [*start, *spanner, names], height + spanner_height


def _section_heading(title: str, widths: Sequence[float]) -> tuple[list[str], int]:
    """Return the code of a rule and of a title across all columns, and the title's height in lines."""
    if not title:
        return [r"\midrule"], 0
    whole = max(sum(widths) + _GAP * (len(widths) - 1), 2 * _LABEL)
    name, height = _box(title, whole, r"\raggedright", "t")
    return [r"\midrule", rf"\multicolumn{{{len(widths)}}}{{l}}{{\itshape {name}}} \\"], height


def _spanner(table: PaperTable, piece: Sequence[int], widths: Sequence[float]) -> tuple[list[str], int]:
    """Return the code of the heading above several columns of a piece, and its height in lines."""
    places = [place for place, index in enumerate(piece) if index in (table.spanned or piece[1:])]
    if not table.setting or not places:
        return [], 0
    name, height = _box(table.setting, max(_LABEL, sum(widths[place] for place in places)), r"\centering", "b")
    row = " & " * places[0] + rf"\multicolumn{{{len(places)}}}{{c}}{{{name}}} \\"
    return [row, rf"\cmidrule(lr){{{places[0] + 1}-{places[-1] + 1}}}"], height


def _paper_row(cells: Sequence[Cell], widths: Sequence[float], alignment: str) -> tuple[str, int]:
    """Return the code of a row, and its height in lines."""
    codes, heights = [], []
    for index, (cell, width) in enumerate(zip(cells, widths, strict=True)):
        code, height = _box(cell.text, width, r"\raggedleft" if index else r"\raggedright", alignment)
        codes.append(_MARKS[cell.mark] % ("--" if cell.text == NONE and index else code))
        heights.append(height)
    return " & ".join(codes) + r" \\", max(heights)


def _box(text: str, width: float, ragged: str, alignment: str) -> tuple[str, int]:
    """Return the code of a text that is at most ``width`` em wide, and a bound for its number of lines."""
    if _ems(text) <= width:
        return latex_text(text), 1
    code = rf"\parbox[{alignment}]{{{width:.1f}em}}{{{ragged}\strut {_breakable(text, width)}\strut}}"
    return code, math.ceil(1.3 * _ems(text) / width)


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
        for each in one_line(text)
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


def as_latex(
    tables: Sequence[TextTable], warnings: Sequence[str] = (), study: str = "", name: str = "report", notice: str = ""
) -> str:
    """Return a ``table*`` for each table, with its heading and notes as the caption. Warnings are comments.

    With the name of a ``study``, the tables have the labels ``tab:STUDY:NAME-1`` and so on. Each caption begins with
    the ``notice``.
    """
    lines = _preamble(warnings)
    for place, table in enumerate(tables, 1):
        label = [rf"\label{{{_label(study, f'{name}-{place}')}}}"] if study else []
        caption = ". ".join(_caption_text(text.removesuffix(".")) for text in (table.heading, *table.notes))
        if notice:
            caption = f"{_caption_text(notice)} {caption}"
        style = [r"\footnotesize", r"\setlength{\tabcolsep}{4pt}"]
        lines += [r"\begin{table*}", r"\centering", rf"\caption{{{caption}.}}", *label, *style]
        further = [r"\end{table*}", r"\begin{table*}", r"\centering", r"\caption{Continued.}", *style]
        used = len(caption) // 80
        for number, (piece, widths) in enumerate(fitted(table, WIDTH, gap=2)):
            head, head_height = _row(piece.columns, widths, "b")
            start = [rf"\begin{{tabular}}{{l{'r' * (len(widths) - 1)}}}", r"\toprule", head, r"\midrule"]
            end = [r"\bottomrule", r"\end{tabular}"]
            if number:
                lines += [r"\par\medskip"] if used < _WIDE_LINES - 8 else further
                used = used if used < _WIDE_LINES - 8 else 0
            lines, used = [*lines, *start], used + head_height + 2
            for index, (code, height) in enumerate(_row(row, widths, "t") for row in piece.rows):
                if index and used + height > _WIDE_LINES:
                    lines, used = [*lines, *end, *further, *start], head_height + 2
                lines, used = [*lines, code], used + height
            lines += end
        lines.append(r"\end{table*}")
    return _document(lines)


def _caption_text(text: str) -> str:
    return latex_text(text) if max(map(_ems, text.split()), default=0) < _NARROW_PAGE else _breakable(text, _LABEL)


def _row(texts: Sequence[str], widths: Sequence[int], alignment: str) -> tuple[str, int]:
    """Return a row and its number of lines. Texts that are wider than their column are aligned at the top or bottom."""
    cells, heights = [], []
    for index, (text, width) in enumerate(zip(texts, widths, strict=True)):
        lines = lines_of(text, width)
        stack, height = r"\\".join(map(latex_text, lines)), len(lines)
        column = f"@{{}}{'r' if index else 'l'}@{{}}"
        if max(map(_ems, lines)) > width / 2 + 3:  # one long word, or wide letters
            stack, height = _box(
                text, max(_HEADING, 0.43 * width), r"\raggedleft" if index else r"\raggedright", alignment
            )
        elif height > 1:
            stack = rf"\begin{{tabular}}[{alignment}]{{{column}}}{stack}\end{{tabular}}"
        cells.append(stack)
        heights.append(height)
    return " & ".join(cells) + r" \\", max(heights)


def latex_text(text: str) -> str:
    """Return code in ASCII that prints a text. A character without a command is printed as its number, like U+4E2D."""
    text = re.sub(r"(?<![^\s(])-(?=\d)", "\N{MINUS SIGN}", unicodedata.normalize("NFC", one_line(text)))
    # Two hyphens or apostrophes would become one dash or quotation mark.
    return "".join(
        _character(each) + ("{}" if each in "-'" and text[index + 1 : index + 2] == each else "")
        for index, each in enumerate(text)
    )


def _character(character: str) -> str:
    if character in SYMBOLS or character.isascii():
        return SYMBOLS.get(character, character)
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
