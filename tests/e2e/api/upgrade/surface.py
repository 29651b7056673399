"""The public surface of the last release, which tests/e2e/upgrade/surface records. See tests/README.md.

An item is a pair of a name and a fact about it, such as ("--lines", "flag of push"). If the current code lacks a recorded item, the
changelog must mention that name. New items need nothing.
"""

import inspect
import json
import os
import re

from harness.cluster import ROOT

RECORDS = ROOT / "tests/e2e/upgrade/surface"
REFERENCE = ROOT / "docs/reference"
# The keys of these objects are data, and not the names of fields.
MAPS = {"attributes", "labels", "metadata", "stats", "value"}


def check(part, items):
    """Compares `items` with the record `part`, or replaces the record if TRUNKLINE_RECORD_SURFACE is set."""
    file = RECORDS / f"{part}.tsv"
    if "TRUNKLINE_RECORD_SURFACE" in os.environ:
        file.write_text("".join(f"{name}\t{fact}\n" for name, fact in sorted(set(items))))
    recorded = {tuple(line.split("\t")) for line in file.read_text().splitlines()}
    missing = unexplained(recorded - set(items), (ROOT / "CHANGELOG.md").read_text())
    listing = "".join(f"\n  `{name}`: {fact}" for name, fact in missing)
    assert not missing, f'Restore these, or name each in backticks under "Upgrading" in the newest release of CHANGELOG.md:{listing}'


def unexplained(items, changelog):
    """Returns the items whose names are in no code span of the section "Upgrading" of the newest release."""
    newest = re.split(r"^## ", changelog, flags=re.MULTILINE)[1]
    section = "".join(re.findall(r"^### Upgrading\n(.*?)(?=^### |\Z)", newest, re.MULTILINE | re.DOTALL))
    code = "\n".join(re.findall(r"`([^`]+)`", section))
    return sorted((name, fact) for name, fact in items if not re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", code))


def sections(page):
    """Yields the heading, the text and the table rows of each section in a reference page. Each row maps the column titles to cells."""
    # A line with a single # is the title, or a comment in an example.
    for text in re.split(r"^##+ ", (REFERENCE / page).read_text(), flags=re.MULTILINE):
        rows = []
        for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
            titles, _, *cells = ([cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in table.splitlines())
            rows += [dict(zip(titles, one, strict=False)) for one in cells]
        yield text.partition("\n")[0].strip("`[]"), text, rows


def command_line():
    for command, text, rows in sections("cli.md"):
        if re.search(rf"^trunkline {re.escape(command)}\b", text, re.MULTILINE):
            yield command, "command"
        for common in re.findall(r"^\[Common options\].*", text, re.MULTILINE):
            yield from ((flag, f"flag of {command}") for flag in re.findall(r"`(--[\w-]+)`", common))
        for codes in re.findall(r"^Exit codes: .*", text, re.MULTILINE):
            yield from ((command, f"documented exit code {code}") for code in re.findall(r"\b\d\b", codes))
        for row in (row for row in rows if "Argument" in row):
            flag = re.search(r"--[\w-]+", row["Argument"])
            name, place = (flag[0], command) if flag else (command, "its argument")
            yield from ((variable, "environment variable") for variable in re.findall(r"variable: `(\w+)`", row["Description"]))
            yield from ((name, f"value {value} for {place}") for value in re.findall(r"<br>`([\w-]+)`:", row["Description"]))
            if flag:
                yield name, f"flag of {command}"
            # Any other default is a description.
            if row.get("Default", "").startswith("`"):
                yield name, f"default {row['Default']} for {place}"


def settings():
    for section, _, rows in sections("configuration.md"):
        for row in (row for row in rows if "Key" in row):
            key = row["Key"].strip("`")
            name = key if " " in section else f"{section}.{key}"
            yield name, f"setting with the default {row.get('Default') or 'none'}"
        yield from ((row["Key of a node"].strip("`"), "key of a node in the map file") for row in rows if "Key of a node" in row)


def metrics():
    for row in (row for _, _, rows in sections("metrics.md") for row in rows if "Metric" in row):
        name = row["Metric"].strip("`")
        yield name, f"metric of the type {row['Type']}"
        yield from ((name, f"label {label}") for label in re.findall(r"`(\w+)`", row.get("Labels", "")))


def error_reasons():
    for row in (row for _, _, rows in sections("errors.md") for row in rows if "Reason" in row):
        yield row["Reason"].strip("`"), "error reason"


def schema_type(schema):
    if schema.get("type") == "array":
        return f"array of {schema_type(schema['items'])}"
    return schema["$ref"].rpartition("/")[2] if "$ref" in schema else schema.get("type", "any")


def schema_items(schema, place):
    yield from ((str(value), f"value of {place}") for value in schema.get("enum", []))
    for name, field in schema.get("properties", {}).items():
        yield name, f"field of {place}: {schema_type(field)}"
        yield from schema_items(field.get("items", field), f"{place}.{name}")


def http_api():
    for file in ("openapi.json", "admin-openapi.json"):
        yield from document_items(json.loads((REFERENCE / file).read_text()))


def document_items(document):
    for name, schema in document["components"]["schemas"].items():
        yield from schema_items(schema, name)
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            route = f"{method.upper()} {path}"
            yield from ((one["name"], f"parameter of {route}") for one in operation.get("parameters", []))
            for status, response in operation["responses"].items():
                yield path, f"status {status} of {route}"
                yield from ((header, f"header of {route}") for header in response.get("headers", {}))
                for media, content in response.get("content", {}).items():
                    yield path, f"response {status} of {route} as {media}: {schema_type(content.get('schema', {}))}"
                    yield from schema_items(content.get("schema", {}), route)


def response_fields(service):
    """The fields of a service's responses, at any depth."""
    pending, seen = [method.output_type for method in service.methods], set()
    while pending:
        message = pending.pop()
        if message.full_name not in seen:
            seen.add(message.full_name)
            yield from ((field.json_name, f"field of {message.name}") for field in message.fields)
            pending += [field.message_type for field in message.fields if field.message_type]


def json_fields(value, place):
    """The fields of one line of `--json`, at any depth."""
    if isinstance(value, list):
        for item in value:
            yield from json_fields(item, place)
    elif isinstance(value, dict):
        for name, inner in value.items():
            kind = "number" if type(inner) in (int, float) else type(inner).__name__
            yield name, f"{kind} in {place}"
            if name not in MAPS:
                yield from json_fields(inner, f"{place}.{name}")


def parameters(function, name):
    for index, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.name != "self":
            is_positional = parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
            place = f"parameter {index}" if is_positional else "keyword parameter"
            # The representation of any other object can have its address.
            is_literal = isinstance(parameter.default, (type(None), int, float, str, bytes, tuple))
            yield parameter.name, f"{place} of {name}" + (f", by default {parameter.default!r}" if is_literal else "")


def python_api(module, names):
    for name in names:
        value = getattr(module, name)
        yield name, f"name in {module.__name__}"
        if not inspect.isclass(value):
            yield from parameters(value, name)
            continue
        yield from ((name, f"subclass of {base.__name__}") for base in value.__mro__[1:-1] if base.__name__ in names or base is Exception)
        own = [base for base in value.__mro__ if base.__module__.startswith("trunkline")]
        for member in {member for base in own for member in [*vars(base), *inspect.get_annotations(base)] if not member.startswith("_")}:
            yield member, f"member of {name}"
            if inspect.isfunction(method := getattr(value, member, None)):
                yield from parameters(method, f"{name}.{member}")
