"""Validates JSON objects against the schema of the wal-tool that the argument names.

It reads one object per line, and answers each with {"Ok": DEFINITION} or {"Err": REASON}. Unlike
standard JSON Schema, it rejects undeclared properties.
"""

import functools
import json
import subprocess
import sys

try:
    from jsonschema import Draft202012Validator
except ImportError:
    print("no jsonschema")
    sys.exit()


def strict(part):
    """Forbids undeclared properties. Also replaces references, which are slow to follow."""
    if isinstance(part, list):
        return [strict(inner) for inner in part]
    if not isinstance(part, dict):
        return part
    if list(part) == ["$ref"]:
        return strict(SCHEMA["$defs"][part["$ref"].split("/")[-1]])
    closed = {"additionalProperties": False} if "properties" in part else {}
    return {key: strict(inner) for key, inner in part.items()} | closed


def definition(reference):
    schema = strict(reference)
    tags = {key: it["const"] for key, it in schema.get("properties", {}).items() if "const" in it}
    return reference["$ref"].split("/")[-1], tags.items(), Draft202012Validator(schema)


@functools.lru_cache(maxsize=20_000)
def answer(line):
    value = json.loads(line)
    reason = "no definition matches"
    for name, tags, validator in DEFINITIONS:
        if all(value.get(key) == tag for key, tag in tags):
            error = next(validator.iter_errors(value), None)
            if error is None:
                return {"Ok": name}
            reason = f"{name}{list(error.absolute_path)}: {error.message}"
    return {"Err": reason}


SCHEMA = json.loads(subprocess.check_output([sys.argv[1], "schema"]))
Draft202012Validator.check_schema(SCHEMA)
DEFINITIONS = [definition(reference) for reference in SCHEMA["anyOf"]]
print("ready", flush=True)
for line in sys.stdin.buffer:
    print(json.dumps(answer(line)), flush=True)
