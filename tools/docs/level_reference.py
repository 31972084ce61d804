"""Generate the lists of features in docs/reference/levels.md; ``make fix`` writes them."""

import ast
import itertools
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = "docs/reference/levels.md"
SOURCE = "proto/kvorum_proto/levels.py"
START = f"<!-- Generated from {SOURCE} by `make fix`. -->\n"
END = "<!-- End of generated text. -->\n"


def features() -> dict[str, tuple[int, str]]:
    """Return the level of each feature and the first paragraph of its docstring, by name."""
    statements = ast.parse((ROOT / SOURCE).read_bytes()).body
    found = {}
    for pair in itertools.pairwise(statements):
        match pair:
            case (
                ast.AnnAssign(target=ast.Name(name), value=ast.Constant(int(level))),
                ast.Expr(ast.Constant(str(docstring))),
            ) if name != "FEATURE_LEVEL":
                summary = " ".join(docstring.split("\n\n")[0].split())
                found[name] = (level, summary.replace("``", "`"))
    return found


def updated(page: str) -> str:
    """Return the text of `page` with one section per level between its markers, newest first."""
    sections: dict[int, str] = {}
    for level, summary in features().values():
        sections[level] = sections.get(level, f"## Level {level}\n\n") + f"- {summary}\n"
    text = "\n".join(sections[level] for level in sorted(sections, reverse=True))
    before, _, rest = page.partition(START)
    _, end, after = rest.partition(END)
    assert end, f"a marker of the text from {SOURCE} is missing"
    return f"{before}{START}\n{text}\n{END}{after}"
