"""Generate the pages in docs/reference/sdk from the SDK's docstrings; ``make fix`` writes them.

The source is parsed, not imported, so that type aliases keep their names and the result is the
same on every version of Python.
"""

import ast
import functools
import inspect
import re
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
WIDTH = 100
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
PAGES = {
    "testing": ("Test clusters", "testing"),
    "errors": ("Exceptions", "[._]errors"),
    "values": ("Text, JSON and models", "(?i)typed|codec"),
    "watches": (
        "Watches, history and undo",
        "(?i)watch|view|revert|restore_point|:history|:Event|:Time$",
    ),
    "transactions": (
        "Transactions",
        "_transactions.*:(?!transactions|TransactionInfo)|_operations|:[tT]xn|:Operation"
        "|:(value|version|create_revision|mod_revision)$",
    ),
    "coordination": (
        "Locks, elections, queues and counters",
        "(?i)_recipes|lease|fence|:Lock|Event|Participant",
    ),
    "client": ("Clients", "_client|_version|:(Client|TLS|Balancing|Transport|Duration|DEFAULT_)"),
    "keys": ("Keys", "_kv|_undo.history|Result$|:(Item|KeyDict|LevelEntry)$"),
    "administration": ("Administration", ""),
}
"""Each page's title and pattern. A definition is on the first page that matches `module:name`."""

COMMON_ARGUMENTS = {
    "timeout: The deadline in seconds. Defaults to the client's `timeout`.",
    "holding: Write only while this lock or job is held, as in `put`.",
    "holding: Write only while this lock or job is held, as in `AsyncClient.put`.",
    "max_staleness: Allow any replica that is at most this many seconds behind to respond; 0 "
    "allows any lag. By default the read is linearizable.",
    "max_staleness: Let any replica respond, as in `AsyncClient.get`.",
    "prefix: Select the keys with this prefix, instead of `start` and `end`.",
    "start: The first key of the range. Defaults to the start of the key space.",
    "end: The end of the range (exclusive). Defaults to the end of the key space.",
    "first: The positional form of `start`, which requires `end`.",
    "cancel_on_loss: Cancel the `async with` block when the lease is lost. Not supported by the "
    "blocking `Client`.",
}
"""The descriptions that the pages omit, because docs/reference/sdk.md has them once."""

DEFAULT_TYPES = {"ItemT": "Item", "EventT": "Event", "ValueT": "Bytes"}
"""The pages show these type parameters as their defaults, which apply without a codec."""

DO_NOT_CONSTRUCT = re.compile(r";\s+(users\s+)?do\s+not\s+construct\s+it(\s+directly)?(?=\.)")
"""A clause of many docstrings, which docs/reference/sdk.md also states once."""


class Definition(NamedTuple):
    """A class, function or variable in the source."""

    module: str
    name: str
    node: ast.stmt
    docstring: str


@functools.cache
def _statements(module: str) -> list[ast.stmt]:
    path = (
        ROOT
        / ("proto" if module.startswith("kvorum_proto") else "client")
        / module.replace(".", "/")
    )
    file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return ast.parse(file.read_bytes()).body if file.exists() else []


def _definitions(module: str, body: list[ast.stmt]) -> Iterator[Definition]:
    for node, following in zip(body, [*body[1:], None], strict=False):
        match node:
            case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef():
                yield Definition(module, node.name, node, ast.get_docstring(node) or "")
            case ast.If(body=[ast.TypeAlias(), *_]):  # under TYPE_CHECKING
                yield from _definitions(module, node.body)
            case (
                ast.Assign(targets=[ast.Name(id=name)])
                | ast.AnnAssign(target=ast.Name(id=name))
                | ast.TypeAlias(name=ast.Name(id=name))
            ):
                match following:
                    case ast.Expr(value=ast.Constant(value=str(text))):
                        yield Definition(module, name, node, inspect.cleandoc(text))
                    case _:
                        yield Definition(module, name, node, "")


def _resolve(module: str, name: str) -> Definition | None:
    """Follow imports to the definition of `name`. Return None if it is outside the project."""
    for node in _statements(module):
        if isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    return _resolve(node.module, alias.name)
    return {one.name: one for one in _definitions(module, _statements(module))}.get(name)


@functools.cache
def _exports(module: str) -> dict[str, Definition]:
    listed = _resolve(module, "__all__")
    assert listed is not None
    assert isinstance(listed.node, ast.Assign)
    names = ast.literal_eval(listed.node.value)
    return {name: found for name in names if (found := _resolve(module, name))}


def _members(owner: Definition) -> dict[str, Definition]:
    """Return the members of a class, including inherited ones."""
    members: dict[str, Definition] = {}
    if isinstance(owner.node, ast.ClassDef):
        for base in owner.node.bases:
            if parent := _resolve(owner.module, ast.unparse(base).partition("[")[0]):
                members = _members(parent) | members
        for member in _definitions(owner.module, owner.node.body):
            if member.docstring or member.name not in members or member.name == "__init__":
                members[member.name] = member
    return members


def _listed_members(owner: Definition) -> list[Definition]:
    """Return the members of a class, except those that are listed under an exported base class."""
    bases = owner.node.bases if isinstance(owner.node, ast.ClassDef) else []
    inherited: list[Definition] = []
    for base in bases:
        if parent := _exports("kvorum").get(ast.unparse(base)):
            inherited += _members(parent).values()
    return [member for member in _members(owner).values() if member not in inherited]


def _with_default_types(code: str) -> str:
    return re.sub(r"\w+", lambda name: DEFAULT_TYPES.get(name[0], name[0]), code)


def _signature(node: ast.stmt) -> str:
    if not isinstance(node, FUNCTIONS):
        return ast.unparse(node)
    result = _with_default_types(ast.unparse(node.returns)) if node.returns else "None"
    if any(ast.unparse(one).endswith("property") for one in node.decorator_list):
        return f"{node.name}: {result}"
    head = f"{'async ' * isinstance(node, ast.AsyncFunctionDef)}def {node.name}"
    arguments = re.sub(r"^(self|cls)(, /)?(, |$)", "", _with_default_types(ast.unparse(node.args)))
    arguments = arguments.replace("=", " = ")
    if len(line := f"{head}({arguments}) -> {result}") <= WIDTH:
        return line
    arguments = re.sub(r", (?=[*/]|\w+:)", ",\n    ", arguments)
    return f"{head}(\n    {arguments},\n) -> {result}"


def _code(text: str, language: str = "python") -> str:
    return f"```{language}\n{textwrap.dedent(text).strip()}\n```"


def _list(title: str, body: str, fields: Mapping[str, str]) -> str:
    """Convert the items of a section such as "Args" to a list, without the common arguments."""
    items = []
    for item in re.split(r"\n(?=\S)", body):
        if " ".join(item.split()) not in COMMON_ARGUMENTS:
            name, _, description = item.partition(":")
            items.append(f"- `{fields.get(name, name)}`:{description}\n")
    return f"**{title}:**\n\n{''.join(items)}\n" if items else ""


def markdown(docstring: str, fields: Mapping[str, str] | None = None) -> str:
    """Convert a Google-style docstring to Markdown.

    `fields` maps the names of attributes to their declarations, which are shown instead.
    """

    def section(match: re.Match[str]) -> str:
        title, colons, body = match[1], match[2], textwrap.dedent(match[3]).strip()
        if title == "Example":
            return f"{_code(body)}\n\n"
        if title in ("Args", "Raises", "Attributes"):
            return _list(title, body, fields or {})
        if title in ("Returns", "Yields"):
            return f"**{title}:** {body}\n\n"
        return f"{title}:\n\n{_code(body, 'text')}\n\n" if colons == "::" else match[0]

    docstring = DO_NOT_CONSTRUCT.sub("", docstring)
    text = re.sub(r"(?m)^(\S.*?)(::?)\n\n?( {4}.*\n(?: {4}.*\n|\n)*)", section, f"{docstring}\n")
    return re.sub(r"(?m)^>>> (?:.+\n)+", lambda run: _code(run[0], "pycon") + "\n", text).strip()


def _fields(owner: Definition) -> dict[str, str]:
    """Return the declarations of the public fields of a class that have no entry of their own."""
    assert isinstance(owner.node, ast.ClassDef)
    return {
        member.name: ast.unparse(member.node).partition(" = field(")[0]
        for member in _definitions(owner.module, owner.node.body)
        if isinstance(member.node, ast.AnnAssign) and not member.docstring and member.name[0] != "_"
    }


def _entry(title: str, definition: Definition, level: str = "##") -> Iterator[str]:
    yield f"{level} `{title}`"
    node = definition.node
    fields: dict[str, str] = {}
    if isinstance(node, ast.ClassDef):
        constructor = _members(definition).get("__init__")
        if constructor and "Args:" in definition.docstring + constructor.docstring:
            yield _code(
                _signature(constructor.node).replace("def __init__", title).removesuffix(" -> None")
            )
            yield markdown(constructor.docstring)
        else:
            bases = [
                name
                for name in map(ast.unparse, node.bases)
                if name.endswith("Error") or name in _exports("kvorum")
            ]
            yield f"Subclass of `{'`, `'.join(bases)}`." if bases else ""
            fields = _fields(definition)
            described = re.findall(r"(?m)^ {4}(\w+): ", definition.docstring)
            others = [field for name, field in fields.items() if name not in described]
            yield _code("\n".join(others)) if others else ""
    elif definition.name != "__version__":
        yield _code(_signature(node))
    yield markdown(definition.docstring, fields)


def _twin(definition: Definition) -> str:
    """Name a blocking class, and add what its docstring has besides its summary and its origin."""
    details = markdown(definition.docstring).partition("\n\n")[2]
    details = re.sub(r"^Created by .*?\.(\s|$)", "", details, flags=re.DOTALL)
    return f"The blocking version is `{definition.name}`.\n{details.strip()}".strip()


def _entries() -> Iterator[tuple[Definition, str, list[str]]]:
    """Yield the client's methods and then the exported names, each with its title and text."""
    exports = _exports("kvorum")
    for name, method in _members(exports["AsyncClient"]).items():
        if not name.startswith("_"):
            yield method, f"kv.{name}", list(_entry(f"kv.{name}", method))
    exports = exports | {f"testing.{name}": one for name, one in _exports("kvorum.testing").items()}
    # BlockingEvent wraps asyncio.Event, not the Event of a watch.
    twins = {f"Blocking{name}" for name in exports if name != "Event"} & set(exports)
    for name, definition in exports.items():
        if name in twins:
            continue
        blocks = list(_entry(name, definition))
        if (twin := f"Blocking{name}") in twins:
            blocks.append(_twin(exports[twin]))
        for member in () if name in ("Client", "AsyncClient") else _listed_members(definition):
            if member.docstring and not member.name.startswith("_"):
                blocks += _entry(f"{name}.{member.name}", member, "###")
        yield definition, name, blocks


def pages() -> dict[str, str]:
    """Return the text of each page by its path in the repository."""
    contents: dict[str, dict[str, list[str]]] = {page: {} for page in PAGES}
    for definition, title, blocks in _entries():
        place = f"{definition.module}:{definition.name}"
        page = next(page for page, (_, pattern) in PAGES.items() if re.search(pattern, place))
        contents[page][title] = blocks
    texts = {}
    for page, entries in contents.items():
        body = "\n\n".join(block for entry in entries.values() for block in entry if block)
        introduction = "Part of the [SDK reference](../sdk.md)."
        if "async def" in body or "await " in body:
            introduction += (
                " With `Client`, omit `await` and `async`.\n"
                "[Common arguments](../sdk.md#common-arguments), such as `timeout`, "
                "are not repeated here."
            )
        blocks = [
            f"# {PAGES[page][0]}",
            "<!-- Generated from the docstrings by `make fix`. -->",
            introduction,
            " ·\n".join(f"[`{title}`](#{title.lower().replace('.', '')})" for title in entries),
            body,
        ]
        texts[f"docs/reference/sdk/{page}.md"] = "\n\n".join(blocks) + "\n"
    return texts
