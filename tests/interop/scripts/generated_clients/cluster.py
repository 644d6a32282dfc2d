"""Real nodes, whose only credential is the key of a backend."""

import contextlib
import hashlib
import os
import secrets
import socket
import subprocess
import time

PROGRAM = os.environ.get("ONCEKEY", os.environ.get("CARGO_TARGET_DIR", "target") + "/debug/oncekey")
BACKEND_KEY = "oncekey_backend_" + secrets.token_hex(32)


def oncekey(*arguments):
    result = subprocess.run([PROGRAM, *arguments], capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


class Node:
    def __init__(self, folder, id, settings):
        self.public, self.admin, self.peer = free_addresses(3)
        self.admin_url = f"http://{self.admin}"
        self.config = folder / f"{id}.toml"
        self.config.write_text(f"""
            node = {{ id = {id}, data_dir = "{folder}/{id}" }}
            listen = {{ public = "{self.public}", admin = "{self.admin}", peer = "{self.peer}" }}
            auth.backend_keys = ["{hashlib.sha256(BACKEND_KEY.encode()).hexdigest()}"]
            log.filter = "off"
            {settings}
        """)
        self.process = subprocess.Popen([PROGRAM, "serve", "--config", self.config])

    def wait_for_health(self, *options):
        deadline = time.monotonic() + 60
        command = [PROGRAM, "health", "--config", self.config, *options]
        while (health := subprocess.run(command, capture_output=True, text=True)).returncode != 0:
            assert self.process.poll() is None and time.monotonic() < deadline, health.stderr
            time.sleep(0.1)

    def kill(self):
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def cluster(folder, size, settings=""):
    folder.mkdir()
    nodes = []
    try:
        for id in range(1, size + 1):
            nodes.append(Node(folder, id, settings))
            nodes[-1].wait_for_health("--live")
        oncekey("cluster", "init", "--admin", nodes[0].admin_url, *(f"--peer={node.peer}" for node in nodes[1:]))
        yield nodes
    finally:
        for node in nodes:
            node.kill()
