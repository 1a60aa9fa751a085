"""Keeps the module names that public classes had in earlier releases.

Records in the journal and pickles include the module name of a class. Keeping the old name lets
every release read them. Invariant: entries are never removed from this table.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

# Maps each old module name to the current one.
_MOVES = {
    "_alerting": "_observe.alerting",
    "_audit.erasure": "_governance.erasure.eraser",
    "_audit.report": "_governance.comparison.report",
    "_client_stores.ladybug": "_stores.clients.ladybug",
    "_client_stores.lance": "_stores.clients.lance",
    "_consensus": "_backends.consensus",
    "_coordination.names": "_stores.names",
    "_demo.archive": "cli._demo.archive",
    "_demo.search_index": "cli._demo.search_index",
    "_drafts.changes": "_governance.drafts.changes",
    "_drafts.draft": "_governance.drafts.draft",
    "_drafts.in_workflow": "_governance.drafts.in_workflow",
    "_drafts.proposal": "_governance.drafts.proposal",
    "_drafts.recording": "_governance.drafts.recording",
    "_drafts.stored": "_governance.drafts.stored",
    "_event_buses": "_backends.events.buses",
    "_event_handler": "_service.event_handler",
    "_events": "_backends.events",
    "_events.rabbitmq": "_backends.events.rabbitmq",
    "_events.rabbitmq.bus": "_backends.events.rabbitmq.bus",
    "_explain": "_coordination.plan",
    "_facts.links": "_governance.facts.links",
    "_history.stuck": "_operate.control.stuck_work",
    "_latency": "_observe.history.latency",
    "_lock_managers": "_backends.locks.managers",
    "_lock_views": "_backends.locks.views",
    "_locks": "_backends.locks",
    "_locks.native": "_backends.locks.native",
    "_memory.documents": "_memory.changes.documents",
    "_memory.history": "_memory.storage.history",
    "_memory.reverts": "_memory.changes.reverts",
    "_metrics": "_observe.metrics",
    "_metrics_server": "_observe.metrics_server",
    "_participant": "_stores.participant",
    "_prometheus": "_observe.prometheus",
    "_raft": "_backends.consensus.raft",
    "_raft_locks": "_backends.locks.raft",
    "_raft_views": "_backends.consensus.views",
    "_records": "_observe.history.records",
    "_saga": "_coordination.saga",
    "_steps": "_observe.history.steps",
    "_stores.chroma": "_stores.clients.chroma",
    "_stores.falkor": "_stores.clients.falkor",
    "_stores.outbox_block": "_stores.sql.outbox_block",
    "_stores.qdrant": "_stores.clients.qdrant",
    "_stores.s3": "_stores.clients.s3",
    "_stores.staged_duties": "_stores.staged.duties",
    "_stores.staging": "_stores.staged.area",
    "_stream_records": "_observe.history.streams",
    "_timeline": "_observe.history.timeline",
    "_transaction": "_coordination.transactions.block",
    "_values.sets": "_values.kinds.sets",
    "_watch": "_observe.history.overview",
    "_webhook": "_observe.webhook",
    "_workflows.bulk": "_workflows.client.bulk_actions",
    "_workflows.definitions": "_workflows.declarations.decorators",
    "_workflows.description": "_workflows.client.run_description",
    "_workflows.dispatchers": "_workflows.client.dispatcher_listing",
    "_workflows.fan_out": "_workflows.declarations.fan_out",
    "_workflows.handle": "_workflows.client.run_handle",
    "_workflows.inbox": "_workflows.declarations.transaction_operations",
    "_workflows.listing": "_workflows.client.run_listing",
    "_workflows.queue_handle": "_workflows.client.queue_handle",
    "_workflows.queues": "_workflows.declarations.queues",
    "_workflows.reruns": "_workflows.client.reruns",
    "_workflows.retries": "_workflows.declarations.retry_policy",
    "_workflows.schedules": "_workflows.client.schedules",
    "_workflows.streams": "_workflows.declarations.streams",
    "_workflows.transaction_attempts": "_workflows.worker.transaction_attempts",
    "_workflows.transactions": "_workflows.declarations.transactions",
    "contrib._langgraph": "contrib._langgraph_parts.store",
    "contrib._langgraph_checkpointer": "contrib._langgraph_parts.checkpointer",
}
_MODULES = {f"unanimity.{old}": f"unanimity.{today}" for old, today in _MOVES.items()}
_OLD_NAMES = {today: old for old, today in _MODULES.items()}
# Packages that no longer exist. Python imports them on the way to an old module.
_PACKAGES = {
    f"unanimity._{it}" for it in ("audit", "client_stores", "demo", "drafts", "facts", "history")
}


def keep_module_name(name: str) -> None:
    """Set `__module__` of the module's classes to its old name, and make that name importable."""
    module, old = sys.modules[name], _OLD_NAMES[name]
    sys.modules[old] = module
    for value in vars(module).values():
        if isinstance(value, type) and value.__module__ == name:
            value.__module__ = old


def resolve_old_names() -> None:
    """Make the old names importable."""
    # Before the standard finder, which would load the files of a moved package a second time.
    sys.meta_path.insert(0, _OldNames)


class _OldNames:
    """Finds and loads the current module for an old name, so that both are the same object.

    It also returns a module that a tool has removed from `sys.modules`, as coverage does, while its
    package remains. A second copy would not recognize the objects of the first.
    """

    @classmethod
    def find_spec(cls, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name in _MODULES or name in _PACKAGES:
            return ModuleSpec(name, cls, is_package=name in _PACKAGES)  # type: ignore[arg-type]
        package, _, own_name = name.rpartition(".")
        if name.startswith("unanimity.") and target is None and package in sys.modules:
            known = vars(sys.modules[package]).get(own_name)
            if isinstance(known, ModuleType) and known.__name__ == name:
                return ModuleSpec(name, cls, loader_state=known)  # type: ignore[arg-type]
        return None

    @staticmethod
    def create_module(spec: ModuleSpec) -> None:
        """Use the default module object, which `exec_module` replaces."""

    @staticmethod
    def exec_module(module: ModuleType) -> None:
        if (name := module.__name__) in _MODULES:
            sys.modules[name] = import_module(_MODULES[name])
        elif known := getattr(module.__spec__, "loader_state", None):
            sys.modules[name] = known
