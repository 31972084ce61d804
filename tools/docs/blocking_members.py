"""A Griffe extension that documents the members of the blocking classes.

`Client` and the `Blocking*` classes define members by assignment, as in
`put = blocking(AsyncClient.put)`. Static analysis sees only an attribute. This extension replaces
each one with the signature and docstring of the async member that it wraps.
"""

import re

import griffe

WRAPPERS = {"acquiring", "attribute", "blocking", "iterating", "plain", "releasing", "staticmethod"}
"""The names of the functions that wrap a member of an async class for a blocking class, as in `put
= blocking(AsyncClient.put)`. All except `staticmethod` are defined in `kvorum._blocking`.
"""


class BlockingMembers(griffe.Extension):
    """Gives each blocking member the documentation of its async original."""

    def on_package(self, *, pkg: griffe.Module, **_: object) -> None:
        for name in pkg.exports or ():
            if name == "Client" or str(name).startswith("Blocking"):
                owner = pkg[name].final_target
                for member in list(owner.members.values()):
                    if member.is_attribute and not member.name.startswith("_"):
                        owner.set_member(member.name, _documented(member))


def _documented(member: griffe.Attribute) -> griffe.Object:
    """Return the function or property that the assignment `member` creates at run time."""
    value, module = member.value, member.module
    if isinstance(value, griffe.ExprName):
        # A hand-written wrapper has its own signature, with `self` as the first parameter.
        signature = module[value.name]
        original = member.package[f"AsyncClient.{member.name}"]
        path, returns = f"AsyncClient.{member.name}", signature.returns
    elif isinstance(value, griffe.ExprCall) and str(value.function) in WRAPPERS:
        path = re.sub(r"\[.*?\]", "", str(value.arguments[0]))  # without type arguments
        signature = original = member.package[path]
        if len(value.arguments) > 1 and str(value.function) != "acquiring":
            returns = value.arguments[1]  # the blocking class that wraps the result
        elif original.is_attribute:
            returns = original.annotation
        else:
            returns = original.returns
        if str(value.function) == "iterating":
            item = returns.slice  # `AsyncGenerator` has a second parameter, which is dropped
            item = item.elements[0] if isinstance(item, griffe.ExprTuple) else item
            returns = griffe.ExprSubscript("Iterator", item)
    else:
        return member
    docstring = griffe.Docstring(
        _without_example(original.docstring.value, path),
        parser=original.docstring.parser,
        parser_options=original.docstring.parser_options,
    )
    if original.is_attribute:
        result = griffe.Attribute(member.name, annotation=returns, docstring=docstring)
    else:
        result = griffe.Function(
            member.name,
            parameters=griffe.Parameters(*signature.parameters),
            returns=returns,
            docstring=docstring,
        )
    result.labels = original.labels - {"async"}
    return result


def _without_example(docstring: str, path: str) -> str:
    """Replace the example, which uses `await`, with a link to the async member at `path`."""
    text, examples = re.subn(r"\nExample::\n\n(?: {4}.*\n|\n)+", "", f"{docstring}\n")
    text = text.replace("`async with`", "`with`").replace("`async for`", "`for`")
    text = re.sub(r"\b([Aa])n async iterator", r"\1n iterator", text)
    return f"{text}\nFor an example, see [`{path}`][kvorum.{path}]." if examples else text
