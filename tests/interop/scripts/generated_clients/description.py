"""Validates requests and replies against the OpenAPI description."""

import copy
import json
from pathlib import Path

import jsonschema_rs

FILE = Path(__file__).resolve().parents[4] / "docs/reference/openapi.json"
DOCUMENT = json.loads(FILE.read_text())
OPERATIONS = {operation["operationId"]: operation for path in DOCUMENT["paths"].values() for operation in path.values()}
JSON = "application/json"


def closed_schemas():
    """Replies may gain fields in later versions, but this version must describe all that it sends."""
    schemas = copy.deepcopy(DOCUMENT["components"]["schemas"])
    for name, schema in schemas.items():
        is_object = schema.pop("additionalProperties", None) is not None
        # `ProblemExtensions` is only a part of `Problem`.
        if is_object and name != "ProblemExtensions":
            schema["unevaluatedProperties"] = False
    return schemas


def validate(value, schema):
    jsonschema_rs.validate({**schema, "components": {"schemas": closed_schemas()}}, value)


def request_content(operation):
    return OPERATIONS[operation]["requestBody"]["content"][JSON]


def validate_examples():
    requests = [request_content(name) for name in ["publish_keys", "fetch"]]
    replies = [OPERATIONS[name]["responses"]["200"]["content"][JSON] for name in ["publish_keys", "count_keys", "fetch"]]
    for content in requests + replies:
        validate(content["example"], content["schema"])


def validate_exchange(operation, exchange):
    if exchange.request is not None:
        validate(exchange.request, request_content(operation)["schema"])

    response = OPERATIONS[operation]["responses"][str(exchange.status)]
    if exchange.reply is None:
        assert "content" not in response, exchange
    else:
        validate(exchange.reply, response["content"][exchange.headers["content-type"]]["schema"])
    if exchange.status >= 400:
        assert f"`{exchange.reply['code']}`" in response["description"], f"{operation} does not list {exchange.reply}"

    for name, header in response.get("headers", {}).items():
        if value := exchange.headers[name]:
            validate(int(value) if header["schema"]["type"] == "integer" else value, header["schema"])
