"""A device that obeys the commands in ../participant.rs."""

import asyncio
import sys

from oncekey import Messenger, OncekeyError, Options, StoreSecret

folder, address, token, *nodes = sys.argv[1:]
chat: Messenger


async def get_token() -> str:
    return token


async def run(command: list[str]) -> list[str]:
    global chat
    results = []
    match command:
        case ["open", passphrase]:
            options = Options(nodes=nodes, tokens=get_token)
            chat = await Messenger.open(folder, address, StoreSecret.PASSPHRASE(passphrase), options)
        case ["sync"]:
            await chat.sync()
        case ["receive", data]:
            await chat.receive(bytes.fromhex(data))
        case ["add_device", code]:
            await chat.add_device(code)
        case ["send", id, text, *to]:
            results = [it.user for it in await chat.send(id, to, text.encode())]
        case ["outbox"]:
            for envelope in await chat.outbox():
                results += [envelope.to, envelope.bytes.hex()]
                await chat.mark_sent(envelope)
        case ["inbox"]:
            for item in await chat.inbox():
                results.append(item.line)
                await chat.acknowledge(item)
        case ["pairing_code"]:
            results = [await chat.pairing_code()]
        case ["safety_number", user]:
            results = [(await chat.safety_number(user)).current.digits]
        case _:
            raise ValueError(command)
    return results


for line in sys.stdin:
    try:
        # Each command has an event loop of its own, which shows that a messenger is tied to none.
        answer = ["ok", *asyncio.run(run(line.rstrip("\n").split("\t")))]
    except OncekeyError as error:
        answer = ["error", type(error).__name__, str(error.is_retryable()).lower()]
    print(*answer, sep="\t", flush=True)
