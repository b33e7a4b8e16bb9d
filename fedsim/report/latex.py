"""Writes tables for LaTeX. They need only the package booktabs, and compile with pdflatex for any labels."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence

from fedsim.core.errors import one_line
from fedsim.report.tables import TextTable
from fedsim.report.terminal import fitted, lines_of

WIDTH = 118
"""Number of characters that fit across a page of a paper, 6.75 inches, in the size ``footnotesize``."""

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


def as_latex(tables: Sequence[TextTable], warnings: Sequence[str] = ()) -> str:
    """Return a ``table*`` for each table, with its heading and notes as the caption. Warnings are comments."""
    lines = [r"% Needs \usepackage{booktabs}."]
    lines += [f"% Warning: {one_line(line).encode('ascii', 'backslashreplace').decode()}" for line in warnings]
    for table in tables:
        caption = ". ".join(latex_text(text) for text in (table.heading, *table.notes))
        lines += [r"\begin{table*}", r"\centering", rf"\caption{{{caption}.}}"]
        lines += [r"\footnotesize", r"\setlength{\tabcolsep}{4pt}"]
        for number, (piece, widths) in enumerate(fitted(table, WIDTH, gap=2)):
            lines += [r"\par\medskip"] if number else []
            lines += [
                rf"\begin{{tabular}}{{l{'r' * (len(widths) - 1)}}}",
                r"\toprule",
                _row(piece.columns, widths, "b"),
            ]
            lines += [r"\midrule", *(_row(row, widths, "t") for row in piece.rows), r"\bottomrule", r"\end{tabular}"]
        lines.append(r"\end{table*}")
    return "\n".join(lines) + "\n"


def _row(texts: Sequence[str], widths: Sequence[int], alignment: str) -> str:
    """Return a row. Texts that are wider than their column have several lines, aligned at the top or the bottom."""
    cells = []
    for index, (text, width) in enumerate(zip(texts, widths, strict=True)):
        lines = [latex_text(line) for line in lines_of(text, width)]
        stack = r"\\".join(lines)
        column = f"@{{}}{'r' if index else 'l'}@{{}}"
        cells.append(stack if len(lines) == 1 else rf"\begin{{tabular}}[{alignment}]{{{column}}}{stack}\end{{tabular}}")
    return " & ".join(cells) + r" \\"


def latex_text(text: str) -> str:
    """Return code in ASCII that prints a text. A character without a command is printed as its number, like U+4E2D."""
    text = re.sub(r"(?<!\S)-(?=\d)", "\N{MINUS SIGN}", unicodedata.normalize("NFC", one_line(text)))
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
