#!/usr/bin/env python3
"""Checks larder.json against Grafana's published schemas.

Usage: check_schema.py DIRECTORY

DIRECTORY is jsonschema/ in a checkout of https://github.com/grafana/grafana-foundation-sdk. Needs the package
jsonschema. The dashboard's schema leaves the options and queries of panels open, so each is checked against the schema
of its plugin.
"""

import json
import sys
from pathlib import Path

from jsonschema import Draft7Validator


def load(directory, name):
    """Returns a schema's definitions, without two mistakes of the program that generates them."""
    definitions = json.loads((directory / f"{name}.jsonschema.json").read_text())["definitions"]
    if name == "dashboard":
        # These are `any` in the SDK's own types, which the generator writes as "object".
        definitions["MatcherConfig"]["properties"]["options"] = {}
        definitions["DynamicConfigValue"]["properties"]["value"] = {}
    if name == "table":
        # The alternatives have lost their constant `type`, so every value matches several of them.
        definitions["TableCellOptions"] = {"anyOf": definitions["TableCellOptions"]["oneOf"]}
    return definitions


def parts(dashboard):
    """Yields the name, the value, the schema file and the definition of everything that has a schema."""
    yield "the dashboard", {**dashboard, "panels": []}, "dashboard", "Dashboard"
    for panel in (inner for outer in dashboard["panels"] for inner in [outer, *outer.get("panels", [])]):
        name, kind = f"panel {panel['id']}, {panel['title']}", panel["type"]
        if kind == "row":
            yield name, {**panel, "panels": []}, "dashboard", "RowPanel"
            continue
        yield name, panel, "dashboard", "Panel"
        yield name, panel["options"], kind, "Options"
        if "custom" in panel["fieldConfig"]["defaults"]:
            yield name, panel["fieldConfig"]["defaults"]["custom"], kind, "FieldConfig"
        for target in panel["targets"]:
            yield name, target, "prometheus", "Dataquery"


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    directory = Path(sys.argv[1])
    dashboard = json.loads(Path(__file__).with_name("larder.json").read_text())
    checked, errors = 0, []
    for name, value, file, definition in parts(dashboard):
        validator = Draft7Validator({"$ref": f"#/definitions/{definition}", "definitions": load(directory, file)})
        errors += [f"{name}: {error.json_path}: {error.message}" for error in validator.iter_errors(value)]
        checked += 1
    print("\n".join([*errors, f"{checked} parts checked, {len(errors)} errors"]))
    sys.exit(bool(errors))


if __name__ == "__main__":
    main()
