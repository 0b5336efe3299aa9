"""The names that scripts and clients use: commands, flags, config keys, routes, fields, and the Python API."""

import dataclasses
import inspect
import json
import re
import subprocess
from collections.abc import Iterator

import nautilus_kad
import nautilus_kad.sync
from pages import ROOT


def names() -> set[str]:
    return {*commands("kad-node"), *config_keys(), *routes(), *python_api()}


def commands(*words: str) -> Iterator[str]:
    command = " ".join(words)
    yield command
    text = subprocess.check_output([*words, "-h"], text=True)
    for short, long in re.findall(r"^(?:  (-\w), | {6})(--[\w-]+)", text, re.MULTILINE):
        yield from (f"{command} {flag}" for flag in (short, long) if flag)

    if re.search(r"^Usage: .*<COMMAND>", text, re.MULTILINE):
        for name in re.findall(r"^  ([a-z][a-z-]*)  +[A-Z]", text, re.MULTILINE):
            if name != "help":
                yield from commands(*words, name)


def config_keys() -> Iterator[str]:
    """A unit test of the CLI compares this file with the code."""
    table = ""
    for heading, key in re.findall(r"^\[(\w+)\]|^#(\w+) = ", (ROOT / "docs/reference/kad-node.toml").read_text(), re.M):
        if heading:
            table = f"{heading}."
        else:
            yield f"config {table}{key}"


def routes() -> Iterator[str]:
    """Fields are named by their route, so that a schema may be renamed."""
    document = json.loads((ROOT / "kad-node/openapi.json").read_text())
    schemas = document["components"]["schemas"]

    def fields(schema: dict, path: str) -> Iterator[str]:
        if "$ref" in schema:
            name = schema["$ref"].rpartition("/")[2]
            # Many answers contain a problem, whose fields are listed once.
            if name != "Problem":
                yield from fields(schemas[name], path)
        for part in (part for keyword in ("allOf", "anyOf", "oneOf") for part in schema.get(keyword, [])):
            yield from fields(part, path)
        if isinstance(schema.get("items"), dict):
            yield from fields(schema["items"], f"{path}[]")
        for value in schema.get("enum", []):
            yield f"{path}={value}"
        for name, field in schema.get("properties", {}).items():
            yield f"{path}.{name}"
            yield from fields(field, f"{path}.{name}")

    yield from fields(schemas["Problem"], "problem ")
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            route = f"{method.upper()} {re.sub(r'{[^}]*}', '*', path)}"
            yield from (f"{route} {it['name']}" for it in operation.get("parameters", []) if it["in"] != "path")
            for status, response in operation["responses"].items():
                if status < "300":
                    yield f"{route} {status}"
                    yield from (f"{route} {status} {header}" for header in response.get("headers", {}))
                    for content in response.get("content", {}).values():
                        yield from fields(content.get("schema", {}), f"{route} {status} ")


def python_api() -> Iterator[str]:
    for module in (nautilus_kad, nautilus_kad.sync):
        for name in module.__all__:
            item, path = getattr(module, name), f"{module.__name__}.{name}"
            yield path
            if not inspect.isclass(item):
                continue
            if dataclasses.is_dataclass(item):
                yield from (f"{path}.{field.name}" for field in dataclasses.fields(item))
            for member in dir(item):
                if member.startswith("_") or hasattr(Exception, member) or hasattr(list, member):
                    continue
                yield f"{path}.{member}"
                method = getattr(item, member)
                if module is nautilus_kad and inspect.isfunction(method):
                    yield from (f"{path}.{member} {it}" for it in inspect.signature(method).parameters if it != "self")
