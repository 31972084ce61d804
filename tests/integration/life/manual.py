"""Read the commands of a section of the operator's manual."""

import re
from collections.abc import Mapping

from tests.kit.docs import ROOT

FENCED_OR_INLINE = re.compile(r"```\w*\n(.*?)```|`([^`]+)`", re.DOTALL)


class Section:
    """The text of a page in docs/operate from `heading` to the next heading."""

    def __init__(self, page: str, heading: str) -> None:
        self._title = f"{page}, '{heading}'"
        text = (ROOT / "docs/operate" / page).read_text("utf-8")
        pattern = rf"^##+ {re.escape(heading)}\n(.*?)(?=^##+ |\Z)"
        found = re.search(pattern, text, re.DOTALL | re.MULTILINE)
        assert found, f"{self._title} does not exist"
        self._code: list[str] = []
        self._blocks: list[list[str]] = []
        for block, inline in FENCED_OR_INLINE.findall(found[1]):
            lines = block.replace("\\\n", " ").splitlines() if block else [inline]
            commands = [re.sub(r"^[$#] | # .*", "", " ".join(line.split())) for line in lines]
            self._code += commands
            if block:
                self._blocks.append(commands)

    def block(self) -> list[str]:
        """Return the commands of the section's only code block."""
        (commands,) = self._blocks
        return commands

    def command(self, pattern: str, examples: Mapping[str, object] | None = None) -> str:
        """Return the first command that matches `pattern`, with real values for its `examples`."""
        command = next((code for code in self._code if re.search(pattern, code)), None)
        assert command, f"{self._title} has no command that matches {pattern!r}"
        return substitute(command, examples or {})


def substitute(text: str, examples: Mapping[str, object]) -> str:
    """Replace each key of `examples`, which must occur in `text` as whole words, with its value."""
    if not examples:
        return text
    patterns = [rf"(?<!\w){re.escape(example)}(?!\w)" for example in examples]
    for example, pattern in zip(examples, patterns, strict=True):
        assert re.search(pattern, text), f"{example!r} is not in {text!r}"
    return re.sub("|".join(patterns), lambda found: str(examples[found[0]]), text)
