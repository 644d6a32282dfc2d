"""Synapse with one worker, on the PostgreSQL of the environment. All listen on sockets in a folder."""

import asyncio
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import aiohttp
import yaml

REPOSITORY = Path(__file__).resolve().parents[4]
PAGE = (REPOSITORY / "docs/backend/synapse.md").read_text()
# With this, a process ends with the script at the latest.
DIES_WITH_US = ["setpriv", "--pdeathsig=KILL"]
UNLIMITED = {"per_second": 1000, "burst_count": 1000}


def block(language, number=0):
    return re.findall(f"```{language}\n(.*?)```", PAGE, re.S)[number]


async def until(what, holds, seconds=50):
    deadline = time.monotonic() + seconds
    while not (value := await holds()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        await asyncio.sleep(0.05)
    return value


def psql(statement, database="synapse"):
    return subprocess.check_output(["psql", "-XqAtc", statement, database], text=True).strip()


class Homeserver:
    def __init__(self, folder):
        self.folder = Path(folder)
        self.processes = {}
        self.sessions = {}

        psql("CREATE DATABASE synapse", "postgres")
        redis = ["redis-server", "--port", "0", "--unixsocket", "redis.sock", "--save", ""]
        self.redis = subprocess.Popen(DIES_WITH_US + redis, cwd=folder, stdout=subprocess.DEVNULL)
        (self.folder / "signing.key").write_text("ed25519 test " + "A" * 43)

        self.environment = os.environ | {"PYTHONPATH": f"{folder}/modules"}
        install = [sys.executable, "-m", *block("sh").split(), "--quiet", "--target", f"{folder}/modules"]
        subprocess.run(install, check=True, cwd=REPOSITORY)

    def configure(self, cluster):
        """Writes the settings, with the guide's module for `cluster` unless that is None."""
        modules = []
        if cluster:
            modules = yaml.safe_load(block("yaml"))["modules"]
            key_file = self.folder / "backend.key"
            key_file.write_text(cluster["key"] + "\n")
            ours = {"endpoints": cluster["endpoints"], "backend_key_file": str(key_file)}
            ours["ca_file"] = cluster.get("ca")
            modules[0]["config"] = {name: ours[name] for name in modules[0]["config"] if ours[name]}

        def listener(name, resource):
            return {"path": self.socket(name), "type": "http", "resources": [{"names": [resource]}]}

        main = {
            "server_name": "example.org",
            "report_stats": False,
            "signing_key_path": "signing.key",
            "macaroon_secret_key": "test",
            "trusted_key_servers": [],
            "federation_domain_whitelist": [],
            "database": {"name": "psycopg2", "args": {"database": "synapse"}},
            "redis": {"enabled": True, "path": self.socket("redis")},
            "listeners": [listener("main", "client"), listener("replication", "replication")],
            "instance_map": {"main": {"path": self.socket("replication")}},
            "enable_registration": True,
            "enable_registration_without_verification": True,
            "bcrypt_rounds": 4,
            "experimental_features": {"msc3983_appservice_otk_claims": True},  # For claims of several keys.
            "rc_registration": UNLIMITED,
            "rc_login": {"address": UNLIMITED, "account": UNLIMITED},
            "rc_message": UNLIMITED,
            "modules": modules,
        }
        worker = {"worker_app": "synapse.app.generic_worker", "worker_name": "worker"}
        worker["worker_listeners"] = [listener("worker", "client")]
        (self.folder / "main.yaml").write_text(json.dumps(main))
        (self.folder / "worker.yaml").write_text(json.dumps(worker))

    def socket(self, name):
        return str(self.folder / f"{name}.sock")

    def session(self, process):
        proxy = {"X-Forwarded-For": "127.0.0.1", "X-Forwarded-Proto": "https"}  # A socket needs one.
        connector = aiohttp.UnixConnector(self.socket(process))
        return aiohttp.ClientSession(connector=connector, headers=proxy)

    async def start(self, cluster, processes=("main", "worker")):
        self.configure(cluster)
        commands = {
            "main": ["synapse.app.homeserver", "-c", "main.yaml"],
            "worker": ["synapse.app.generic_worker", "-c", "main.yaml", "-c", "worker.yaml"],
        }
        for name in processes:
            print(f"starting Synapse's {name}")
            with open(self.folder / "log", "a") as log:
                command = [*DIES_WITH_US, sys.executable, "-m", *commands[name]]
                self.processes[name] = subprocess.Popen(
                    command, cwd=self.folder, env=self.environment, stdout=log, stderr=log
                )
            self.sessions[name] = self.session(name)
            await until(f"Synapse's {name}", lambda name=name: self.answers(name))

    async def answers(self, process):
        assert self.processes[process].poll() is None, f"Synapse's {process} has ended"
        try:
            return (await self.request(process, "GET", "/versions"))[0] == 200
        except aiohttp.ClientError:
            return False

    async def stop(self):
        for name, process in self.processes.items():
            process.kill()
            process.wait()
            await self.sessions[name].close()
        for name in ["main", "worker", "replication"]:
            for file in self.folder.glob(f"{name}.sock*"):
                file.unlink()
        self.processes.clear()

    async def request(self, process, method, path, body=None, token=None):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        url = f"http://example.org/_matrix/client{path}"
        async with self.sessions[process].request(method, url, json=body, headers=headers) as reply:
            return reply.status, await reply.json()

    def log(self):
        return (self.folder / "log").read_text()
