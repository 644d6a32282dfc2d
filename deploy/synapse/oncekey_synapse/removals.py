"""Queues logouts and deactivations in Synapse's database, so that they outlast an outage."""

import secrets
from collections.abc import Awaitable, Callable
from typing import Any

from synapse.module_api import LoggingTransaction, ModuleApi

from .cluster import Cluster, OncekeyError, path_of


async def sql(api: ModuleApi, statement: str, *values: str | None) -> list[Any]:
    def run(txn: LoggingTransaction) -> list[Any]:
        txn.execute(statement, values)
        return txn.fetchall() if txn.description else []

    return await api.run_db_interaction("oncekey", run)


class Removals:
    def __init__(self, api: ModuleApi, cluster: Cluster, on_sent: Callable[[str], Awaitable[None]]):
        self.api = api
        self.cluster = cluster
        self.on_sent = on_sent

    async def create_table(self) -> None:
        columns = "id TEXT PRIMARY KEY, user_id TEXT NOT NULL, device_id TEXT"
        await sql(self.api, f"CREATE TABLE IF NOT EXISTS oncekey_removals ({columns})")

    async def add(self, user: str, device: str | None) -> None:
        """Queues the removal of a device, or without one the erasure of the user."""
        row = (secrets.token_hex(16), user, device)
        await sql(self.api, "INSERT INTO oncekey_removals VALUES (?, ?, ?)", *row)

    async def send(self, user: str | None = None) -> bool:
        """Sends the removals of one user or of all, and returns whether none is left."""
        # An upload waits for the removals of its user. So one that follows a row which we are about
        # to read has a later time than this, and Oncekey does not let us undo it.
        time = self.api.get_current_time_msec()
        query = "SELECT * FROM oncekey_removals WHERE user_id = coalesce(?, user_id)"

        is_done = True
        for row_id, owner, device in await sql(self.api, query, user):
            parameter = "erasure_time" if device is None else "time"
            try:
                await self.cluster.call("DELETE", f"{path_of(owner, device)}?{parameter}={time}")
                await self.on_sent(owner)
                await sql(self.api, "DELETE FROM oncekey_removals WHERE id = ?", row_id)
            except OncekeyError:
                is_done = False
                if self.cluster.is_down:
                    break
        return is_done
