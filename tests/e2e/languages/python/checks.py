"""What is particular to Python, and what the facade does for all languages."""

import asyncio
import os
from collections.abc import Awaitable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, TypeVar, assert_type

from oncekey import Content, Decision, Messenger, OncekeyError, Options, Preset, QuestionKind, Reason, Received, Unlock

E = TypeVar("E", bound=BaseException)
KEY = Unlock.KEY(os.urandom(32))


def options(user: str, **changes: Any) -> Options:
    async def token() -> str:
        return os.environ[f"TOKEN_{user}"]

    usual: Any = dict(nodes=[os.environ["NODE"]], tokens=token, ca_certificate=os.environ["CA"])
    return Options(**usual | changes)


async def start(me: str, unlock: Unlock = KEY, **changes: Any) -> Messenger:
    return await Messenger.open(Path(me), me, unlock, options(me[:3], **changes))


async def fails(kind: type[E], call: Awaitable[object]) -> E:
    try:
        await call
    except kind as error:
        return error
    raise AssertionError(f"no {kind}")


async def carry(sender: Messenger, recipient: Messenger) -> None:
    for envelope in await sender.outbox():
        if envelope.to == recipient.address():
            await recipient.receive(envelope.bytes)
            await sender.sent(envelope)


async def wrong_arguments_are_errors() -> None:
    wrong: Any = dict(nodes=[], ca_certificate="?", tlog_policy="?", operator_key="?")
    for name, value in wrong.items():
        await fails(OncekeyError.InvalidArgument, start("ann/1", **{name: value}))
    await fails(OncekeyError.InvalidArgument, start("ann"))
    await fails(TypeError, start("ann/1", tokens="a token"))
    error = await fails(OncekeyError.InvalidArgument, start("ann/1", Unlock.KEY(b"short")))
    assert str(error) == "the key is invalid: it must have 32 bytes" and not error.is_retryable()
    async with await start("ann/1") as ann:
        await fails(OncekeyError.InUse, start("ann/1"))
        await fails(OncekeyError.InvalidArgument, ann.add_device("?"))
        await fails(TypeError, ann.send("1", "ben", b""))  # type: ignore[arg-type]
    await fails(OncekeyError.Closed, ann.inbox())
    Path("file").touch()
    assert (await fails(OncekeyError.Store, start("file/1"))).is_retryable()


async def a_call_ends_when_its_token_fails_or_it_is_cancelled_or_closed() -> None:
    async def throw() -> str:
        raise LookupError("logged out")

    async with await start("ann/1", tokens=throw) as ann:
        assert "logged out" in str(await fails(OncekeyError.Token, ann.sync()))

    events: asyncio.Queue[str] = asyncio.Queue()

    async def hang() -> str:
        try:
            events.put_nowait("asked")
            return await asyncio.Future()
        finally:
            events.put_nowait("cancelled")

    async with await start("ann/1", tokens=hang) as ann:
        call = asyncio.create_task(ann.sync())
        assert await events.get() == "asked" and await ann.inbox() == []
        call.cancel()
        await fails(asyncio.CancelledError, call)
        assert await events.get() == "cancelled"
        call = asyncio.create_task(ann.sync())
        assert await events.get() == "asked"
    await fails(OncekeyError.Closed, call)


async def only_its_own_messenger_takes_an_item_back(ann: Messenger, ben: Messenger) -> None:
    assert await ann.add_contact(await ben.contact_code()) == "ben"
    assert await ann.send("1", ["ben"], b"private\xff") == []
    await fails(OncekeyError.InvalidArgument, ben.sent((await ann.outbox())[0]))
    await carry(ann, ben)
    [item] = await ben.inbox()
    match item.content:
        case Content.MESSAGE(message=message):
            assert (message.id, message.sender, message.to, message.text) == ("1", "ann", ["ben"], b"private\xff")
            assert abs(datetime.now(UTC) - assert_type(message.sent_at, datetime)) < timedelta(minutes=5)
    for value in [item, item.content, message, Unlock.PASSPHRASE("private")]:
        assert "private" not in f"{value} {value!r}"
    await fails(OncekeyError.InvalidArgument, ann.done(item))
    await ben.done(item)
    await ben.done(item)
    assert await ben.inbox() == []


async def a_new_device_waits_for_the_answer(ann: Messenger, ben: Messenger) -> None:
    async with await start("ann/2") as second:
        await ann.add_device(second.pairing_code())
        await second.sync()
    assert [it.left_out for it in await ben.devices("ann")] == [None, Reason.QUESTION]
    [question] = await ben.questions()
    assert question.needs_answer and question.kind == QuestionKind.DEVICES_CHANGED(added=[2], removed=[])
    await fails(OncekeyError.InvalidArgument, ann.answer(question, Decision.ACCEPT))
    await ben.answer(question, Decision.REJECT)
    assert [it.left_out for it in await ben.devices("ann")] == [None, Reason.REJECTED]
    await ann.remove_device(2)
    await fails(OncekeyError.NoSuchDevice, ann.remove_device(2))


async def the_other_calls_arrive(ann: Messenger, ben: Messenger) -> None:
    hers, his = await ann.safety_number("ben"), await ben.safety_number("ann")
    assert hers.matches_code(his.code) and not hers.matches_code(hers.code)
    assert await ben.receive(b"") == Received.REFUSED(Reason.DAMAGED)
    assert [it.peer for it in await ben.sessions()] == ["ann/1"] and await ben.end_sessions("ann") == 1
    code = await ben.contact_code()
    await ben.replace_access_key([])
    assert (await fails(OncekeyError.Keys, ann.add_contact(code))).reason == Reason.ACCESS_KEY_REFUSED
    await ann.use_name("ben")
    await ben.recover()

    other = Unlock.KEY(os.urandom(32))
    backup = await ben.backup(other)
    await ben.change_lock(other)
    await ben.close()
    await fails(OncekeyError.Locked, start("ben/1"))
    async with await Messenger.restore("restored", backup, other, KEY, options("ben")) as restored:
        await restored.sync()
        assert await restored.safety_number("ann") == his


async def main() -> None:
    await wrong_arguments_are_errors()
    await a_call_ends_when_its_token_fails_or_it_is_cancelled_or_closed()
    ann = await start("ann/1", tlog_policy=os.environ["POLICY"])
    ben = await start("ben/1", preset=Preset.SECURITY_FIRST)
    assert timedelta(0) < await ann.sync() <= timedelta(hours=1)
    await only_its_own_messenger_takes_an_item_back(ann, ben)
    await a_new_device_waits_for_the_answer(ann, ben)
    await the_other_calls_arrive(ann, ben)
    # Ann's messenger stays open, which must not keep the program from ending.
    print("checked")


asyncio.run(main())
