"""Generates clients with the default options, and changes nothing in them.

Each client's `call` returns the reply or the problem that it has decoded, as JSON again.
"""

import importlib
import json
import os
import subprocess
import sys
from pathlib import Path

import description


def generate(language, folder):
    command = ["openapi-generator-cli", "generate", "-i", description.FILE, "-g", language]
    command += ["--package-name", "oncekey", "-o", folder]
    # The optimizing compiler of the JVM does not pay off in so short a run.
    environment = {**os.environ, "JAVA_OPTS": "-XX:TieredStopAtLevel=1"}
    result = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


class Go:
    name = "Go"

    def __init__(self, folder):
        generate("go", folder)
        self.program = folder / "call"
        # Without a module proxy, the build fails if the client needs more than the standard
        # library.
        environment = {**os.environ, "CGO_ENABLED": "0", "GOPROXY": "off"}
        source = Path(__file__).resolve().with_name("call.go")
        subprocess.run(["go", "build", "-o", self.program, source], cwd=folder, env=environment, check=True)

    def call(self, **arguments):
        return json.loads(subprocess.check_output([self.program], input=json.dumps(arguments), text=True))


class Python:
    name = "Python"

    def __init__(self, folder):
        generate("python", folder)
        sys.path.append(str(folder))
        self.package = importlib.import_module("oncekey")

    def call(self, url, backend_key, operation, **arguments):
        oncekey = self.package
        config = oncekey.Configuration(host=url, access_token=backend_key)
        api = oncekey.OperatorsApi if operation == "cluster" else oncekey.ClientsApi
        try:
            reply = getattr(api(oncekey.ApiClient(config)), operation)(**arguments)
        except oncekey.ApiException as refusal:
            reply = refusal.data
        return reply and reply.to_dict()
