"""Corrects generated requests where no schema can say what a node accepts."""

import time

import schemathesis

# The part of the request in which each write has its time, and the name of that.
TIMES = {
    "publish_keys": ("body", "time"),
    "put_access_key": ("body", "time"),
    "remove": ("query", "time"),
    "erase": ("query", "erasure_time"),
}
ON_BEHALF_OF = "oncekey-on-behalf-of"
ON_BEHALF_OF_DEVICE = "oncekey-on-behalf-of-device"


@schemathesis.hook
def before_call(context, case, kwargs):
    # The time of a write must be about now. A request that violates its schema keeps its time,
    # which may be the violation.
    part, name = TIMES.get(case.operation.definition.raw["operationId"], (None, None))
    if part and case.meta.generation.mode.is_positive:
        setattr(case, part, {**(getattr(case, part) or {}), name: time.time_ns() // 1_000_000})

    # The description calls an epoch an int64, but a node reads any u64. So an epoch that is meant
    # to be too large must exceed that, too.
    epoch = case.body.get("epoch") if isinstance(case.body, dict) else None
    if isinstance(epoch, int) and epoch >= 2**63:
        case.body = {**case.body, "epoch": 2**64}

    # A request that acts on behalf of somebody needs the percent-encoded name of a user.
    names_sender = ON_BEHALF_OF in case.headers or ON_BEHALF_OF_DEVICE in case.headers
    if names_sender and case.meta.generation.mode.is_positive:
        case.headers[ON_BEHALF_OF] = "alice"

    # A device is a number or a name, so its schema has no type, and allows what a node refuses.
    if ON_BEHALF_OF_DEVICE in case.headers and case.meta.generation.mode.is_positive:
        case.headers[ON_BEHALF_OF_DEVICE] = "Zo%C3%AB"
    if len(str(case.path_parameters.get("device"))) > 64:
        case.path_parameters["device"] = "Zo%C3%AB"
