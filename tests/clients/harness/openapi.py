"""The OpenAPI file of the admin API, as the judge of real requests and responses."""

from functools import cache
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]
from jsonschema import Draft202012Validator
from jsonschema.exceptions import best_match

FILE = Path(__file__).resolve().parents[3] / "admin" / "api" / "openapi.yaml"
JSON = "application/json"


@cache
def document() -> Any:
    return yaml.load(FILE.read_text(), yaml.CSafeLoader)


def resolved(node: Any) -> Any:
    """With every `$ref` replaced by its target. No schema is recursive."""
    if isinstance(node, list):
        return [resolved(item) for item in node]
    if not isinstance(node, dict):
        return node
    if "$ref" not in node:
        return {key: resolved(value) for key, value in node.items()}
    _, _, section, name = node["$ref"].split("/")
    return resolved(document()["components"][section][name])


def closed(schema: Any, is_part: bool = False) -> Any:
    """The file lets responses gain keys. This schema rejects every key that it does not name."""
    result = dict(schema)
    for keyword in {"allOf", "oneOf", "prefixItems"} & schema.keys():
        result[keyword] = [closed(one, is_part=keyword != "prefixItems") for one in schema[keyword]]
    for keyword in ("items", "additionalProperties"):
        if isinstance(schema.get(keyword), dict):
            result[keyword] = closed(schema[keyword])
    if "properties" in schema:
        result["properties"] = {name: closed(one) for name, one in schema["properties"].items()}
    if not is_part and (names := _names(schema)) and "additionalProperties" not in schema:
        result["propertyNames"] = {"enum": names}
    return result


def _names(schema: Any) -> list[str]:
    parts = [*schema.get("allOf", ()), *schema.get("oneOf", ())]
    return [*schema.get("properties", ()), *(name for part in parts for name in _names(part))]


@cache
def operation(method: str, path: str) -> Any:
    return resolved(document()["paths"][path][method.lower()])


def _check(validator: Draft202012Validator, value: Any, what: str) -> None:
    error = best_match(validator.iter_errors(value))
    assert error is None, f"{what} differs from the OpenAPI file at {error.json_path}: {error.message[:500]}"


@cache
def _request(method: str, path: str) -> Draft202012Validator:
    described = operation(method, path)
    known = described.get("parameters", ())
    query = {
        "properties": {one["name"]: one["schema"] for one in known},
        "required": [one["name"] for one in known if one.get("required")],
        "additionalProperties": False,
    }
    body = described["requestBody"]["content"][JSON]["schema"] if "requestBody" in described else {}
    return Draft202012Validator(closed({"properties": {"query": query, "body": body}}))


@cache
def _response(method: str, path: str, status: int, media_type: str) -> Draft202012Validator:
    responses = operation(method, path)["responses"]
    content = responses.get(str(status), responses["default"])["content"]
    assert media_type in content, f"{path} has no {media_type} with {status} in the OpenAPI file"
    return Draft202012Validator(closed(content[media_type]["schema"]))


def check_request(method: str, path: str, parameters: dict[str, Any], body: Any) -> None:
    """Of a request that the node has accepted."""
    _check(_request(method, path), {"query": parameters, "body": body}, f"the request to {path}")


def check_response(method: str, path: str, status: int, media_type: str, body: Any) -> None:
    _check(_response(method, path, status, media_type), body, f"the response of {path}")
