"""Corrects generated requests where no schema can say what a node accepts."""

import time

import schemathesis

# The part of the request in which each write has its time.
PARTS = {"publish_keys": "body", "put_access_key": "body", "remove": "query"}


@schemathesis.hook
def before_call(context, case, kwargs):
    # The time of a write must be about now. A request that violates its schema keeps its time,
    # which may be the violation.
    part = PARTS.get(case.operation.definition.raw["operationId"])
    if part and case.meta.generation.mode.is_positive:
        setattr(case, part, {**getattr(case, part), "time": time.time_ns() // 1_000_000})

    # The description calls an epoch an int64, but a node reads any u64. So an epoch that is meant
    # to be too large must exceed that, too.
    epoch = case.body.get("epoch") if isinstance(case.body, dict) else None
    if isinstance(epoch, int) and epoch >= 2**63:
        case.body = {**case.body, "epoch": 2**64}
