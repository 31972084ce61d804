"""Print what programs may rely on in the importable release of kvorum, one fact per line.

The next release must print every line whose names are all in this release's manual.
"""

import dataclasses
import enum
import inspect
import pkgutil
import re
from importlib import import_module

import click

import kvorum
import kvorum_proto
from kvorum_cli.exits import Exit
from kvorum_cli.main import cli
from kvorum_server.node.node import Config  # its own module differs between releases


def parameters(path, function):
    required = []
    for position, one in enumerate(inspect.signature(function).parameters.values()):
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD) or one.name == "self":
            continue
        if one.kind is not one.POSITIONAL_ONLY:
            yield f"{path}({one.name}=)"
        if one.kind is not one.KEYWORD_ONLY:
            # `first` is the positional form of `start`.
            yield f"{path}({'start' if one.name == 'first' else one.name}) at {position}"
        if one.default is one.empty:
            required.append(one.name)
        else:
            yield f"{path}({one.name}) is optional"
    # A new required parameter removes the first of these lines.
    yield from (f"{path} requires at most {count}" for count in range(len(required), 6))


def attributes(kind):
    """Return the names of the attributes that instances of `kind` get from their constructor."""
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if inspect.isfunction(kind.__init__):
        return re.findall(r"self\.(\w+)(?=:| =)", inspect.getsource(kind.__init__))
    return []


def python_names(path, value):
    yield path
    if inspect.isfunction(value):
        yield from parameters(path, value)
    elif isinstance(value, enum.Enum):
        yield f"{path} = {value.value!r}"
    elif inspect.isclass(value):
        if issubclass(value, BaseException):
            yield from (f"{path} is a {base.__name__}" for base in value.__mro__)
        # Programs get handles, such as locks, from a client instead of constructing them.
        if dataclasses.is_dataclass(value) or path.endswith(("Client", ".Cluster")):
            yield from parameters(path, value)
        for name in {*dir(value), *attributes(value)}:
            if not name.startswith("_"):
                yield from python_names(f"{path}.{name}", getattr(value, name, None))


def commands(path, command):
    yield path
    context = click.Context(command)
    for option in command.get_params(context):
        if isinstance(option, click.Option):
            for flag in option.opts + option.secondary_opts:
                yield f"{path} {flag}" + " VALUE" * (not option.is_flag)
                yield from (f"{path} {flag} {one}" for one in getattr(option.type, "choices", ()))
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            yield from commands(f"{path} {name}", command.get_command(context, name))


def protobuf_types(messages, enums):
    for each in enums:
        yield from (f"{each.full_name}.{value.name} = {value.number}" for value in each.values)
    for message in messages:
        yield from (f"{one.full_name} = {one.number}, type {one.type}" for one in message.fields)
        yield from protobuf_types(message.nested_types, message.enum_types)


def protobuf_file(file):
    yield from protobuf_types(file.message_types_by_name.values(), file.enum_types_by_name.values())
    for service in file.services_by_name.values():
        for one in service.methods:
            yield f"rpc {one.full_name}({one.input_type.name}) {one.output_type.name}"


def facts():
    for module in map(import_module, ("kvorum", "kvorum.testing")):
        for name in module.__all__:
            yield from python_names(f"{module.__name__}.{name}", getattr(module, name))
    yield from commands("kvorum", cli)
    yield from (f"exit code {code.value}" for code in Exit)
    yield from (f"server option {option.name}" for option in dataclasses.fields(Config))
    for module in pkgutil.iter_modules(kvorum_proto.__path__):
        if module.name.endswith("_pb2"):
            yield from protobuf_file(import_module(f"kvorum_proto.{module.name}").DESCRIPTOR)


if __name__ == "__main__":
    print(f"version {kvorum.__version__}", *facts(), sep="\n")
