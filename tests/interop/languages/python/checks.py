"""What is particular to Python, and what the facade does for all languages."""

import asyncio
import multiprocessing
import os
import socket
from collections.abc import Awaitable, Callable, Coroutine
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, TypeVar, assert_type

from oncekey import (
    Backoff, Cancellation, ContactInfo, Content, Decision, Lifetimes, Lookups, Messenger, NetworkError, OncekeyError,
    Options, PoolPlan, Preset, Reason, Received, StoreSecret, TrustEventKind, Verification,
)

E = TypeVar("E", bound=BaseException)
KEY = StoreSecret.KEY(os.urandom(32))
HOUR = timedelta(hours=1)


def options(user: str, **changes: Any) -> Options:
    async def token() -> str:
        return os.environ[f"TOKEN_{user}"]

    usual: Any = dict(nodes=[os.environ["NODE"]], tokens=token, ca_certificate=os.environ["CA"])
    return Options(**usual | changes)


async def start(me: str, secret: StoreSecret = KEY, **changes: Any) -> Messenger:
    return await Messenger.open(Path(me), me, secret, options(me[:3], **changes))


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
            await sender.mark_sent(envelope)


async def wrong_arguments_are_errors() -> None:
    wrong: Any = dict(nodes=[], ca_certificate="?", tlog_policy="?", operator_key="?")
    wrong |= dict(deadline=timedelta.max, attempt_timeout=timedelta(0), backoff=Backoff(first=HOUR, cap=timedelta.max))
    wrong |= dict(pool=PoolPlan.FIXED(watermark=2, target=1))
    wrong |= dict(lifetimes=Lifetimes(rotate_after=2 * HOUR, valid_for=HOUR, retain_for=HOUR))
    for name, value in wrong.items():
        await fails(OncekeyError.InvalidArgument, start("ann/1", **{name: value}))
    await fails(OncekeyError.InvalidArgument, start("ann"))
    await fails(TypeError, start("ann/1", tokens="a token"))
    error = await fails(OncekeyError.InvalidArgument, start("ann/1", StoreSecret.KEY(b"short")))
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

    async with await start("ann/1", tokens=throw, deadline=timedelta(seconds=1)) as ann:
        assert "logged out" in str(await fails(OncekeyError.Unavailable, ann.sync()))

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
    await fails(OncekeyError.ContactCodeMismatch, ann.add_contact("cat", await ben.contact_code()))
    await ann.add_contact("ben", await ben.contact_code())
    assert await ann.send("1", ["ben"], b"private\xff") == []
    await fails(OncekeyError.InvalidArgument, ben.mark_sent((await ann.outbox())[0]))
    await carry(ann, ben)
    [item] = await ben.inbox()
    match item.content:
        case Content.MESSAGE(message=message):
            assert (message.id, message.sender, message.to, message.body) == ("1", "ann", ["ben"], b"private\xff")
            assert message.verification == Verification.TRUSTED_ON_FIRST_USE
            assert abs(datetime.now(UTC) - assert_type(message.sent_at, datetime)) < timedelta(minutes=5)
    for value in [item, item.content, message, StoreSecret.PASSPHRASE("private")]:
        assert "private" not in f"{value} {value!r}"
    await fails(OncekeyError.InvalidArgument, ann.acknowledge(item))
    await ben.acknowledge(item)
    await ben.acknowledge(item)
    assert await ben.inbox() == []


async def a_new_device_is_reported(ann: Messenger, ben: Messenger) -> None:
    async with await start("ann/2") as second:
        await ann.add_device(await second.pairing_code())
        await second.sync()
    assert [device.unusable for device in await ben.devices("ann")] == [None, None]
    [event] = await ben.trust_events()
    assert not event.needs_decision and event.kind == TrustEventKind.DEVICES_CHANGED(added=[2], removed=[])
    await fails(OncekeyError.InvalidArgument, ann.resolve(event, Decision.ACCEPT))
    await ben.resolve(event, Decision.ACCEPT)
    assert await ben.trust_events() == []
    await ann.remove_device(2)
    await fails(OncekeyError.NoSuchDevice, ann.remove_device(2))


async def decisions_can_be_revised(ann: Messenger, ben: Messenger) -> None:
    assert await ben.contact("nobody") == ContactInfo(
        user="nobody",
        verification=None,
        is_unconfirmed=False,
        is_blocked=False,
        is_rejected=False,
        lookups=Lookups.IDENTIFIED,
    )
    digits = (await ann.safety_number("ben")).current.digits
    await ben.set_account_trust("ann", digits, Decision.REJECT)
    assert [unsent.reason for unsent in await ben.send("2", ["ann"], b"waits")] == [Reason.UNDECIDED]
    await fails(OncekeyError.SafetyNumberMismatch, ben.mark_verified("ann", "0" * 60))
    await ben.mark_verified("ann", digits)
    assert await ben.contact("ann") == ContactInfo(
        user="ann",
        verification=Verification.VERIFIED,
        is_unconfirmed=False,
        is_blocked=False,
        is_rejected=False,
        lookups=Lookups.ANONYMOUS,
    )
    await fails(OncekeyError.InvalidArgument, ben.block("ben"))
    await ben.block("ann")
    assert (await fails(OncekeyError.KeysUnavailable, ben.add_contact("ann", await ann.contact_code()))).reason == Reason.BLOCKED
    await ben.unblock("ann")
    assert not (await ben.contact("ann")).is_blocked


async def the_other_calls_arrive(ann: Messenger, ben: Messenger) -> None:
    hers, his = await ann.safety_number("ben"), await ben.safety_number("ann")
    assert hers.current.matches_code(his.current.code) and not hers.current.matches_code(hers.current.code)
    assert await ben.receive(b"") == Received.REFUSED(Reason.DAMAGED)
    assert [it.peer for it in await ben.sessions()] == ["ann/1"] and await ben.end_sessions("ann") == 1
    code = await ben.contact_code()
    await ben.rotate_access_key()
    assert (await fails(OncekeyError.KeysUnavailable, ann.add_contact("ben", code))).reason == Reason.ACCESS_KEY_REFUSED
    await ann.allow_identified_lookup("ben")
    assert (await ann.contact("ben")).lookups == Lookups.FELL_BACK
    await ben.recover()
    await ben.wait_for_sync(timedelta(milliseconds=1))


async def a_backup_keeps_the_contacts(ben: Messenger) -> None:
    his = await ben.safety_number("ann")
    other = StoreSecret.KEY(os.urandom(32))
    backup = await ben.backup(other)
    await ben.change_secret(other)
    await ben.close()
    await fails(OncekeyError.Locked, start("ben/1"))
    async with await Messenger.restore("restored", backup, other, KEY, options("ben")) as restored:
        await restored.sync()
        assert await restored.safety_number("ann") == his


async def an_error_has_its_cause() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        causes: Any = {
            NetworkError.CONNECTION_REFUSED: dict(nodes=["%s:%d" % closed.getsockname()]),
            NetworkError.UNKNOWN_AUTHORITY: dict(ca_certificate=None),
        }
        for cause, changes in causes.items():
            async with await start("ann/1", deadline=timedelta(seconds=3), **changes) as ann:
                assert (await fails(OncekeyError.Unavailable, ann.sync())).network_error == cause


def in_forked_child(check: Callable[[], Coroutine[None, None, None]]) -> None:
    child = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(check()), daemon=True)
    child.start()
    child.join(60)
    assert child.exitcode == 0, "the child has failed or hangs"


async def a_forked_child_never_hangs() -> None:
    parent = await start("ann/1")

    async def is_refused() -> None:
        nonlocal parent
        await fails(OncekeyError.Forked, parent.inbox())
        await fails(OncekeyError.Forked, parent.wait_for_sync(HOUR))
        await parent.close()
        del parent
        await fails(OncekeyError.Forked, start("ben/1"))

    async def opens_its_own() -> None:
        async with await start("ann/1") as own:
            assert await own.inbox() == []

    in_forked_child(is_refused)
    assert await parent.inbox() == []
    await fails(OncekeyError.InUse, start("ann/1"))
    await parent.close()
    in_forked_child(opens_its_own)


async def the_options_take_effect(cat: Messenger, dan: Messenger) -> None:
    await cat.sync()
    # Dan's signed prekey is due within half an hour, and one first message takes his pool down to
    # its watermark.
    assert await dan.sync() <= HOUR / 2
    woken = asyncio.create_task(dan.wait_for_sync(HOUR))
    await cat.rotate_signed_prekey()
    assert not woken.done()
    assert await cat.send("1", ["dan"], b"hello") == []
    await woken


async def the_sender_sees_and_steers_delivery(cat: Messenger, dan: Messenger) -> None:
    await cat.send("regret", ["dan"], b"regret")
    assert await cat.cancel("regret") == Cancellation.NEVER_SENT
    await fails(OncekeyError.UnknownMessage, cat.cancel("never written"))
    await cat.send("2", ["dan"], b"fresh", lifetime=HOUR)
    assert [envelope.message_id for envelope in await cat.outbox()] == ["1", "2"]
    await carry(cat, dan)
    [waiting] = await cat.unconfirmed_deliveries("1")
    assert (waiting.user, waiting.device, waiting.is_sent) == ("dan", 1, True)
    [first, second] = await dan.inbox()
    assert await dan.inbox_after(first) == [second]
    await carry(dan, cat)
    assert [item.content for item in await cat.inbox()] == [Content.DELIVERED(id=id, user="dan") for id in "12"]
    assert await cat.unconfirmed_deliveries("1") == []
    await cat.send("3", ["dan"], b"stale", lifetime=timedelta(0))
    assert await cat.outbox() == []


async def a_device_forgets_a_contact_and_logs_out(cat: Messenger) -> None:
    assert [contact.user for contact in await cat.contacts()] == ["dan"]
    await cat.forget("dan")
    assert await cat.contacts() == []
    await cat.log_out()
    await fails(OncekeyError.LoggedOut, cat.sync())


async def main() -> None:
    await wrong_arguments_are_errors()
    await a_call_ends_when_its_token_fails_or_it_is_cancelled_or_closed()
    await an_error_has_its_cause()
    await a_forked_child_never_hangs()
    ann = await start("ann/1", tlog_policy=os.environ["POLICY"], token_fallback=False)
    ben = await start("ben/1", preset=Preset.SECURITY_FIRST)
    assert timedelta(0) < await ann.sync() <= timedelta(hours=1)
    await only_its_own_messenger_takes_an_item_back(ann, ben)
    await a_new_device_is_reported(ann, ben)
    await the_other_calls_arrive(ann, ben)
    await decisions_can_be_revised(ann, ben)
    await a_backup_keeps_the_contacts(ben)
    cat = await start("cat/1", require_opk=True)
    lifetimes = Lifetimes(rotate_after=HOUR / 2, valid_for=48 * HOUR, retain_for=HOUR)
    dan = await start("dan/1", lifetimes=lifetimes, pool=PoolPlan.FIXED(watermark=1, target=2), one_time_kem_prekeys=0)
    await the_options_take_effect(cat, dan)
    await the_sender_sees_and_steers_delivery(cat, dan)
    await a_device_forgets_a_contact_and_logs_out(cat)
    # Ann's messenger stays open, which must not keep the program from ending.
    print("checked")


asyncio.run(main())
