"""Measures the CPU time of a claim and of an idle /sync, with and without the module.

Usage: cost.py ONCEKEY. It needs Redis, and an empty PostgreSQL on this machine in PGHOST and PGUSER.
"""

import asyncio
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from device import Device
from homeserver import DIES_WITH_US, Homeserver, until

ROUNDS = 3
CLIENTS = 8
REQUESTS = 250  # Of each client.


def cpu_seconds(synapse):
    """The CPU time of Synapse, and that of all processes of PostgreSQL and of Oncekey."""
    seconds = {"synapse": 0, "postgres": 0, "oncekey": 0}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            pid, name, fields = re.fullmatch(r"(\d+) \((.*)\) (.*)\n", stat.read_text()).groups()
        except OSError:
            continue
        name = "synapse" if int(pid) == synapse else name
        if name in seconds:
            seconds[name] += sum(map(int, fields.split()[11:15])) / os.sysconf("SC_CLK_TCK")
    return seconds


async def milliseconds_of(server, devices, request):
    async def repeat(device):
        for _ in range(REQUESTS):
            assert await request(device)

    before = cpu_seconds(server.processes["main"].pid)
    await asyncio.gather(*map(repeat, devices))
    after = cpu_seconds(server.processes["main"].pid)
    return {name: 1000 * (after[name] - before[name]) / (CLIENTS * REQUESTS) for name in after}


async def measure(server, cluster, prefix):
    await server.start(cluster, processes=["main"])
    devices = [await Device.register(server, f"{prefix}-{number}") for number in range(CLIENTS)]
    for device in devices:
        await device.upload(device.new_keys(REQUESTS))
        await device.sync("main")

    sync = await milliseconds_of(server, devices, lambda device: device.sync("main"))
    claim = await milliseconds_of(server, devices, lambda device: device.claim(device))
    await server.stop()
    if not cluster:
        del claim["oncekey"], sync["oncekey"]
    print(
        prefix,
        *(
            f"{what} {name} {ms:.2f} ms,"
            for what, cost in [("claim", claim), ("sync", sync)]
            for name, ms in cost.items()
        ),
    )
    return sum(claim.values()), sum(sync.values())


async def main():
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, open(f"{folder}/dev.log", "w") as log:
        dev = subprocess.Popen(
            [*DIES_WITH_US, sys.argv[1], "dev", "--dir", f"{folder}/cluster"], stdout=log, stderr=log
        )
        server = Homeserver(folder)

        async def endpoints():
            return re.findall(r"--endpoints (\S+)", Path(log.name).read_text())

        cluster = {"endpoints": (await until("the cluster", endpoints))[0].split(",")}
        cluster["key"] = Path(folder, "cluster/backend.key").read_text().strip()

        pairs = []
        for number in range(ROUNDS):
            pairs.append(
                (await measure(server, None, f"alone{number}"), await measure(server, cluster, f"module{number}"))
            )
        for position, what in enumerate(["a claim", "an idle sync"]):
            print(
                f"{what} costs {median(module[position] / alone[position] for alone, module in pairs):.2f} times as much"
            )
        dev.terminate()
        dev.wait()


asyncio.run(main())
