"""The argument parser of `unanimity`: every command, with its arguments and an example.

It does not import the modules that implement the commands. Invariants: every command's `-h` shows a
runnable example, and a command has `--json` if its output is useful to programs. Tests check
`docs/reference/cli.md` and the shell completions against this parser.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import TypeAlias

from .command_groups import GroupedHelp
from .values import address, age, count, interval, port, reason, seconds

Verbs: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"

_RAFT = ("status", "add-node", "remove-node", "transfer", "recover")


class _Version(argparse.Action):
    """Print the version without requiring a command."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        from .._engine import version
        from .output import say

        say(f"unanimity {version()}")
        parser.exit()


def build_parser() -> argparse.ArgumentParser:
    """Build the parser for all commands."""
    parser = argparse.ArgumentParser(
        prog="unanimity",
        description=(
            "Inspect, repair and try out atomic transactions across stores, and durable workflows."
        ),
        epilog=(
            "examples:\n  unanimity demo\n  unanimity status --journal unanimity.db\n"
            "  unanimity COMMAND --help\n\nexit codes: 0 success, 1 problem found or item "
            "missing, 2 usage error, 130 interrupted"
        ),
        formatter_class=GroupedHelp,
    )
    parser.add_argument("--version", action=_Version, nargs=0, help="print the version and exit")
    verbs = parser.add_subparsers(dest="verb", metavar="COMMAND", required=True)
    _add_inspection(verbs)
    _add_locks(verbs)
    _add_reset_tokens(verbs)
    _add_repair(verbs)
    _add_maintenance(verbs)
    _add_config(verbs)
    _add_raft(verbs)
    _add_worker(verbs)
    _add_node(verbs)
    _add_utilities(verbs)
    return parser


def _add_command(verbs: Verbs, name: str, about: str, example: str) -> argparse.ArgumentParser:
    """Add a command that does not use a journal."""
    verb = verbs.add_parser(
        name,
        help=about,
        description=about[0].upper() + about[1:] + ".",
        epilog=f"example:\n  unanimity {name}{' ' * bool(example)}{example}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    _add_flag(verb, "--json", "print the output as a single JSON document")
    return verb


def _add_journal_command(
    verbs: Verbs, name: str, about: str, example: str = ""
) -> argparse.ArgumentParser:
    """Add a command with the --journal and --config options."""
    verb = _add_command(verbs, name, about, example)
    verb.add_argument(
        "--journal",
        type=address,
        metavar="PATH",
        help=(
            "the journal: a file path or postgresql://..., or @FILE or env:NAME to read the "
            "address from (default: UNANIMITY_JOURNAL, then unanimity.db)"
        ),
    )
    verb.add_argument(
        "--config",
        metavar="FILE",
        help=("read the journal and server addresses from this configuration file"),
    )
    return verb


# ---- inspection ---------------------------------------------------------------------------------


def _add_inspection(verbs: Verbs) -> None:
    _add_journal_command(
        verbs,
        "status",
        "count coordinations by state; exits with 1 if one requires manual action",
        "--journal unanimity.db",
    )
    listing = _add_journal_command(
        verbs, "list", "list coordinations, newest first", "--state aborted --limit 20"
    )
    _add_filter(listing)
    listing.add_argument(
        "--metadata",
        action="append",
        metavar="NAME=VALUE",
        help="only coordinations with this entry in their metadata; can be repeated",
    )
    listing.add_argument(
        "--failing-store", metavar="STORE", help="only the failures that this store has caused"
    )
    listing.add_argument(
        "--failure-kind", metavar="KIND", help="only failures of this kind, such as lock_timeout"
    )
    _add_limit(listing, 100)
    kinds = listing.add_mutually_exclusive_group()
    _add_flag(kinds, "--runs", "list only workflow runs, with the current activity of each")
    _add_flag(kinds, "--queues", "list workflow queues, with their loads and limits")
    _add_flag(kinds, "--schedules", "list workflow schedules, with their next times")
    listing.add_argument("--workflow", metavar="NAME", help="with --runs: list only this workflow")
    _add_label(listing, "with --runs: list ")
    _add_short(listing)
    show = _add_journal_command(verbs, "show", "show the details of one coordination", "order-4711")
    show.add_argument("id", metavar="ID", help="the coordination id")
    _add_short(show)
    stuck = _add_journal_command(
        verbs,
        "stuck",
        "list coordinations that are in doubt, waiting or parked, with the cause and what to do; "
        "exits with 1 if there are any",
        "--after 60",
    )
    _add_after(stuck)
    _add_limit(stuck, 100)
    _add_flag(stuck, "--summary", "print only the number of coordinations per cause")
    _add_top(verbs)
    console = _add_journal_command(
        verbs,
        "console",
        "serve a web console for a journal and its running services, until Ctrl-C",
        "--journal unanimity.db",
    )
    console.add_argument(
        "--port",
        type=port,
        default=0,
        metavar="PORT",
        help=("the port to listen on (default: any free port)"),
    )
    _add_flag(console, "--read-only", "disable all actions that make changes")
    _add_doctor(verbs)
    _add_events(verbs)


def _add_flag(verb: argparse._ActionsContainer, name: str, about: str) -> None:
    verb.add_argument(name, action="store_true", help=about)


def _add_number(
    verb: argparse.ArgumentParser,
    name: str,
    kind: Callable[[str], float],
    default: float,
    about: str,
) -> None:
    """Add a count or a duration, and state its default."""
    unit, about = "N" if kind is count else "SECONDS", f"{about} (default: {default:g})"
    verb.add_argument(name, type=kind, default=default, metavar=unit, help=about)


def _add_limit(verb: argparse.ArgumentParser, default: int, what: str = "rows") -> None:
    _add_number(verb, "--limit", count, default, f"maximum number of {what}")


def _add_label(verb: argparse._ActionsContainer, prefix: str = "") -> None:
    about = f"{prefix}only the runs that have this label; can be repeated"
    verb.add_argument("--label", action="append", metavar="NAME=VALUE", help=about)


def _add_short(verb: argparse.ArgumentParser) -> None:
    _add_flag(
        verb,
        "--short",
        "in JSON, truncate long strings, arrays and lists, and show their full length",
    )


def _add_filter(verb: argparse.ArgumentParser) -> None:
    verb.add_argument("--state", action="append", help="filter by state; can be repeated")
    verb.add_argument("--type", help="filter by coordination type")
    verb.add_argument("--store", help="only coordinations that involve this store")
    verb.add_argument(
        "--since", metavar="TIME", help="only coordinations that started at or after this time"
    )
    verb.add_argument(
        "--until", metavar="TIME", help="only coordinations that started at or before this time"
    )


def _add_after(verb: argparse.ArgumentParser) -> None:
    about = "time without progress after which a coordination counts as waiting"
    _add_number(verb, "--after", seconds, 30.0, about)


def _add_top(verbs: Verbs) -> None:
    top = _add_journal_command(
        verbs,
        "top",
        "show a live view of throughput and of running and stuck coordinations; prints once "
        "when piped",
        "--interval 1",
    )
    _add_after(top)
    _add_flag(top, "--once", "print once and exit")
    _add_number(top, "--interval", interval, 2.0, "time between refreshes")
    _add_limit(top, 20)


def _add_doctor(verbs: Verbs) -> None:
    doctor = _add_journal_command(
        verbs,
        "doctor",
        "check a journal, its servers and its stores, and explain how to fix problems; exits "
        "with 1 if there are any",
        "--journal unanimity.db --store shop=sqlite:shop.db",
    )
    _add_stores(doctor)
    _add_flag(
        doctor,
        "--before-upgrade",
        "check the prerequisites for upgrading from an older version, without changing anything",
    )


def _add_events(verbs: Verbs) -> None:
    verb = _add_journal_command(
        verbs, "events", "show event-sourcing events", "tail --stream order-4711"
    )
    verb.add_argument("what", choices=("tail",), help="tail: print the latest events, in order")
    verb.add_argument("--stream", metavar="ID", help="only events of this stream")
    verb.add_argument("--type", help="only events of this type")
    verb.add_argument(
        "--from",
        dest="position",
        type=count,
        metavar="POSITION",
        help="start at this global position (with --stream: at this version) instead of at the end",
    )
    _add_limit(verb, 20, "events")
    _add_flag(verb, "--follow", "keep running and print new events")


def _add_locks(verbs: Verbs) -> None:
    locks = _add_journal_command(verbs, "locks", "show lock holders and waiters", "shop/apples")
    locks.add_argument("resource", metavar="RESOURCE", nargs="?", help="only this resource")
    _add_manager(locks)
    deadlocks = _add_journal_command(
        verbs,
        "deadlocks",
        "show the wait-for graph of locks; exits with 1 if there is a deadlock",
        "--postgres postgresql://localhost/locks --svg waits.svg",
    )
    _add_manager(deadlocks)
    _add_flag(deadlocks, "--dot", "print the graph in Graphviz format")
    deadlocks.add_argument("--svg", metavar="FILE", help="write the graph to this file as SVG")


def _add_manager(verb: argparse.ArgumentParser) -> None:
    one = verb.add_mutually_exclusive_group()
    one.add_argument(
        "--postgres",
        type=address,
        metavar="DSN",
        help="address of the PostgreSQL lock manager; @FILE or env:NAME keeps it out of the "
        "process list",
    )
    one.add_argument(
        "--zookeeper", type=address, metavar="HOSTS", help="servers of the ZooKeeper lock manager"
    )
    verb.add_argument(
        "--root",
        metavar="PATH",
        default="/memory_os/locks",
        help="the ZooKeeper node under which locks are created (default: %(default)s)",
    )


# ---- repair -------------------------------------------------------------------------------------


def _add_repair(verbs: Verbs) -> None:
    _add_journal_command(
        verbs,
        "dead-letters",
        "list steps whose retries are exhausted; exits with 1 if there are any",
    )
    _add_redrive(verbs)
    recover = _add_journal_command(
        verbs,
        "recover",
        "finish coordinations that a dead process left open",
        "--store shop=sqlite:shop.db --store blobs=files:blobs",
    )
    _add_stores(recover)
    _add_flag(
        recover,
        "--dry-run",
        "print what would happen to each coordination, without changing anything",
    )
    _add_compare(verbs)
    _add_erase(verbs)
    _add_adopt(verbs)
    resolve = _add_journal_command(
        verbs,
        "resolve",
        "decide the outcome of a coordination manually",
        "order-4711 commit --reason 'the bank confirmed it'",
    )
    resolve.add_argument("id", metavar="ID", help="the coordination id")
    resolve.add_argument(
        "outcome",
        choices=("commit", "abort", "retry"),
        help="retry: ask a running service to resend the decision to the stores that rejected it",
    )
    _add_reason(resolve)
    _add_flag(resolve, "--dry-run", "print what would be recorded, without recording it")
    abort = _add_journal_command(
        verbs,
        "abort",
        "abort an undecided coordination; exits with 1 if it is already committed",
        "order-4711 --reason 'the customer cancelled'",
    )
    abort.add_argument("id", metavar="ID", help="the coordination id")
    _add_reason(abort)
    _add_workflows(verbs)
    _add_queue(verbs)
    _add_reruns_and_bulk_actions(verbs)
    pause = _add_journal_command(
        verbs,
        "pause",
        "stop sending new work to a store, for example during server maintenance",
        "shop --reason 'database upgrade'",
    )
    pause.add_argument("store", metavar="STORE", help="the store's name")
    _add_reason(pause, "the reason, which is reported to callers")
    resume = _add_journal_command(verbs, "resume", "resume sending work to a paused store", "shop")
    resume.add_argument("store", metavar="STORE", help="the store's name")


def _add_workflows(verbs: Verbs) -> None:
    send = _add_journal_command(
        verbs,
        "send",
        "send a message to a workflow run; exits with 1 if the run has finished",
        "order-4711 approval '\"yes\"'",
    )
    send.add_argument("id", metavar="ID", help="the run id")
    send.add_argument("topic", metavar="TOPIC", help="the topic that the workflow is waiting for")
    send.add_argument("value", metavar="VALUE", nargs="?", help="the value, as JSON")
    send.add_argument(
        "--message-id",
        metavar="ID",
        help=("an idempotency key: a message with the same id is sent only once"),
    )
    check = _add_journal_command(
        verbs,
        "check-workflows",
        "check all open workflow runs, schedules, sagas and eventual changes against the current "
        "code; exits with 1 if any is incompatible with it",
        "shop.main:service",
    )
    _add_service(check)
    _add_flag(
        check,
        "--ignore-others",
        "ignore the workflows and stores that this service does not define (use when another "
        "service has them)",
    )


def _add_queue(verbs: Verbs) -> None:
    queue = _add_journal_command(
        verbs,
        "queue",
        "pause or resume a workflow queue, or override its limits",
        "pause model --reason 'the provider is down'",
    )
    queue.add_argument("what", choices=("pause", "resume", "override", "clear-override"))
    queue.add_argument("name", metavar="NAME", help="the queue's name")
    _add_reason(queue, is_needed=False)
    for name, about in (
        ("--max-running", "how many runs or attempts may run concurrently"),
        ("--max-per-key", "how many with the same key may run concurrently"),
        ("--max-starts", "how many may start within --per-seconds"),
    ):
        queue.add_argument(name, type=count, metavar="N", help=f"override: {about}")
    queue.add_argument(
        "--per-seconds",
        type=seconds,
        metavar="SECONDS",
        help="override: the period of --max-starts",
    )


def _add_reruns_and_bulk_actions(verbs: Verbs) -> None:
    rerun = _add_journal_command(
        verbs,
        "rerun",
        "run a finished workflow run again, reusing the results that still hold",
        "import-7 --dry-run",
    )
    rerun.add_argument("run", metavar="RUN", help="the id of the finished run")
    rerun.add_argument("--id", metavar="ID", help="the id of the new run (default: based on RUN)")
    _add_answers(rerun)
    _add_flag(
        rerun,
        "--dry-run",
        "print which steps would be reused and which would run, without starting the rerun",
    )
    for action, which, example in (
        ("cancel", "open", "--workflow ingest --state queued --label tenant=acme"),
        ("retry", "parked", "--workflow ingest --reason 'the fix is deployed'"),
        ("rerun", "failed", "--workflow ingest --since 2030-01-31T12:00:00Z"),
    ):
        about = f"{action} the {which} workflow runs that match; exits with 1 if it cannot for some"
        verb = _add_journal_command(verbs, f"{action}-all", about, example)
        _add_run_filter(verb)
        verb.set_defaults(reason=None, from_step=None, keep=[], allow=[])
        if action == "rerun":
            _add_answers(verb)
        else:
            _add_reason(verb, is_needed=False)


def _add_answers(verb: argparse.ArgumentParser) -> None:
    verb.add_argument(
        "--from-step",
        metavar="STEP",
        help="run this step and the calls after it again, even if they have completed",
    )
    for name, about in (
        (
            "--keep",
            "reuse this step's results even if its arguments have changed; for a topic, deliver "
            "its messages again",
        ),
        ("--allow", "let the code omit this step, call it earlier, or change its arguments"),
    ):
        verb.add_argument(
            name, metavar="NAME", action="append", default=[], help=f"{about}; can be repeated"
        )


def _add_run_filter(verb: argparse.ArgumentParser) -> None:
    verb.add_argument("--workflow", metavar="NAME", help="only the runs of this workflow")
    verb.add_argument("--state", action="append", help="only runs in this state; can be repeated")
    _add_label(verb)
    for name, when in (("--since", "at or after"), ("--until", "before")):
        about = f"only runs that finished {when} this time; for an open run, its start counts"
        verb.add_argument(name, metavar="TIME", help=about)
    _add_flag(verb, "--dry-run", "print how many runs would change, and change none")


def _add_service(verb: argparse.ArgumentParser) -> None:
    about = "MODULE:NAME of the service, or of a function that returns it"
    verb.add_argument("service", metavar="SERVICE", help=about)


def _add_reason(
    verb: argparse.ArgumentParser,
    about: str = "the reason, which is stored in the journal",
    *,
    is_needed: bool = True,
) -> None:
    verb.add_argument("--reason", type=reason, required=is_needed, help=about)


def _add_redrive(verbs: Verbs) -> None:
    one = _add_journal_command(verbs, "redrive", "retry a parked step", "order-4711:2")
    one.add_argument("operation", metavar="OPERATION_ID", help="the operation id")
    one.add_argument(
        "--coordination",
        metavar="ID",
        help="the coordination id, if several coordinations share the operation id",
    )
    every = _add_journal_command(
        verbs,
        "redrive-all",
        "retry all parked steps, or those that match the filters",
        "--store shop --reason 'disk replaced'",
    )
    every.add_argument("--store", metavar="STORE", help="only steps of this store")
    every.add_argument(
        "--message",
        metavar="TEXT",
        help="only steps whose error contains this text, such as an error code",
    )
    every.add_argument("--coordination", metavar="ID", help="only steps of this coordination")
    for verb in (one, every):
        _add_reason(verb, is_needed=False)
        _add_flag(verb, "--dry-run", "print how many steps would be retried, without retrying them")


def _add_compare(verbs: Verbs) -> None:
    compare = _add_journal_command(
        verbs,
        "compare",
        "find missing or extra ids in stores, and optionally repair them; exits with 1 if "
        "differences remain",
        "rows=facts.id files=facts/{}.txt --store rows=sqlite:facts.db --store files=files:texts",
    )
    _add_keys(compare)
    _add_stores(compare)
    compare.add_argument(
        "--truth",
        metavar="NAME",
        help="the source of truth (default: the first store); required with --repair",
    )
    compare.add_argument(
        "--contents",
        action="append",
        default=[],
        metavar="NAME=COLUMN",
        help="also compare the contents of this column (use 'value' for a key-value store); can "
        "be repeated",
    )
    _add_flag(
        compare,
        "--repair",
        "change the other stores to match --truth; by default, only show what would be done",
    )
    _add_limit(compare, 100)


def _add_erase(verbs: Verbs) -> None:
    erase = _add_journal_command(
        verbs,
        "erase",
        "delete a person's data from all stores and from the journal; exits with 1 if any data "
        "remains",
        "ann rows=facts.id files=facts/{}.txt --store rows=sqlite:facts.db --store "
        "files=files:texts",
    )
    erase.add_argument(
        "subject",
        metavar="SUBJECT",
        help=("the value that identifies the person in the first table (see --column)"),
    )
    _add_keys(erase)
    erase.add_argument(
        "--column",
        default="subject",
        help="the column that identifies the person (default: %(default)s)",
    )
    for name, meaning in (
        ("--checked", "a location in an earlier receipt that has none of the person's data"),
        ("--confirmed", "a record, event or draft in an earlier receipt that is the person's"),
    ):
        erase.add_argument(name, metavar="LOCATION", action="append", help=f"{meaning}; repeatable")
    _add_stores(erase)


def _add_adopt(verbs: Verbs) -> None:
    adopt = _add_command(
        verbs,
        "adopt",
        "import an existing table and its embeddings into a Memory (a dry run by default); exits "
        "with 1 if work remains",
        "app:memory --id-field note_id",
    )
    adopt.add_argument(
        "memory", metavar="MODULE:NAME", help="a Memory, or a function that returns one"
    )
    adopt.add_argument(
        "keys",
        metavar="NAME=KEYS",
        nargs="*",
        help=(
            "include the service's store NAME in the comparison; KEYS is where that store keeps "
            "its ids: TABLE.COLUMN, LABEL.PROPERTY for a graph, or a key pattern with {} for the id"
        ),
    )
    adopt.add_argument(
        "--id-field",
        metavar="FIELD",
        help="the vector payload field that holds the row id, such as metadata.note_id",
    )
    _add_flag(adopt, "--apply", "make the changes; by default, only show what would be done")


def _add_keys(verb: argparse.ArgumentParser) -> None:
    about = "where a store keeps the ids: TABLE.COLUMN, or a key pattern with {} for the id"
    verb.add_argument("keys", metavar="NAME=KEYS", nargs="+", help=about)


def _add_stores(verb: argparse.ArgumentParser) -> None:
    verb.add_argument(
        "--store",
        action="append",
        default=[],
        metavar="NAME=KIND:WHERE",
        help=(
            "a store's name, kind, and path or address, such as rows=sqlite:shop.db; an unknown "
            "KIND prints the valid kinds; WHERE may be @FILE or env:NAME to read the address "
            "from; can be repeated"
        ),
    )
    verb.add_argument(
        "--stores",
        metavar="MODULE:NAME",
        help="a dict of stores by name, or a function that returns one",
    )


# ---- maintenance --------------------------------------------------------------------------------


def _add_maintenance(verbs: Verbs) -> None:
    backup = _add_journal_command(
        verbs,
        "backup",
        "copy a live journal, or the state of a cluster, into a new file",
        "shop-backup.db --journal shop.db",
    )
    backup.add_argument("file", metavar="FILE", help="the backup file to create")
    restore = _add_journal_command(
        verbs,
        "restore",
        "replace a journal or a node's data with a backup; the replaced data is kept",
        "shop-backup.db --journal shop.db",
    )
    restore.add_argument("file", metavar="FILE", help="the backup file")
    _add_move(verbs)
    migrate = _add_journal_command(
        verbs, "migrate", "upgrade the tables of the journal, locks, events and stores"
    )
    migrate.add_argument(
        "--store",
        action="append",
        default=[],
        metavar="NAME=postgres:WHERE",
        help="also upgrade the tables of this PostgreSQL store; can be repeated",
    )
    _add_flag(
        migrate,
        "--print-sql",
        "print the SQL that creates or upgrades the PostgreSQL tables, without running it",
    )
    migrate.add_argument(
        "--tables",
        choices=("journal", "stores"),
        default="journal",
        help="the tables for --print-sql: those of the journal, locks and events, or "
        "those of the stores",
    )
    _add_flag(
        migrate,
        "--operations-view",
        "make a journal file faster for random ids; outer joins on its operations get slower",
    )
    migrate.add_argument(
        "--original-views",
        metavar="SCHEMA",
        help="create views with the original interface's columns and types in this schema",
    )
    _add_number(
        migrate, "--wait", seconds, 60.0, "how long to keep retrying a table that is in use"
    )
    reconcile = _add_journal_command(
        verbs, "reconcile", "list the commits that the journal has lost in a failover or a restore"
    )
    _add_flag(reconcile, "--apply", "acknowledge the loss, or a restore that has lost nothing")
    prepared = "is listed as prepared"
    for decision, which in (("commit", f"{prepared}, or has parked a run"), ("abort", prepared)):
        reconcile.add_argument(
            f"--{decision}",
            action="append",
            metavar="ID",
            help=f"{decision} a transaction that {which}; can be repeated",
        )
    gc = _add_journal_command(
        verbs,
        "gc",
        "remove old finished coordinations; open ones are never removed",
        "--older-than 7d --dry-run",
    )
    gc.add_argument(
        "--older-than",
        type=age,
        metavar="AGE",
        help=(
            "remove coordinations that finished more than AGE ago, such as 30d, 12h, 45m or 90s "
            "(default: retention.finished_days, or else the journal's retention)"
        ),
    )
    _add_stores(gc)
    _add_flag(gc, "--dry-run", "print how many would be removed, without removing them")
    _add_number(
        gc, "--batch", count, 500, "number of coordinations to remove per database transaction"
    )
    _add_flag(gc, "--shrink", "rewrite the file afterwards to release its unused space")
    export = _add_journal_command(
        verbs,
        "export",
        "export the history, one coordination per line, newest first",
        "--since 2030-01-01 --format csv",
    )
    _add_filter(export)
    export.add_argument(
        "--format", choices=("jsonl", "csv"), help="JSON lines (the default) or CSV"
    )
    _add_short(export)
    histories = export.add_argument_group("histories of workflow runs, for replay tests")
    histories.add_argument(
        "--histories",
        metavar="FILE",
        help="write the histories of runs to this file; --state then takes the states of runs",
    )
    histories.add_argument(
        "--run", action="append", metavar="ID", help="this run and its children; can be repeated"
    )
    histories.add_argument("--workflow", metavar="NAME", help="only the runs of this workflow")
    _add_label(histories)
    histories.add_argument(
        "--limit", type=int, metavar="COUNT", help="the latest COUNT runs that match (default: 100)"
    )


def _add_move(verbs: Verbs) -> None:
    move = _add_command(
        verbs,
        "move",
        "move a file journal to PostgreSQL or a cluster while services are using it",
        "shop.db postgresql://db/shop",
    )
    move.add_argument("old", type=address, metavar="OLD", help="the journal file to move")
    move.add_argument(
        "new",
        nargs="?",
        type=address,
        metavar="NEW",
        help="the destination: postgresql://..., or @FILE or env:NAME to read the address from",
    )
    move.add_argument(
        "--config",
        metavar="FILE",
        help="instead of NEW, move the journal to the cluster or database in this configuration",
    )
    _add_flag(
        move,
        "--leave-bus",
        "when moving to a cluster, which cannot store an event bus, leave the journal's bus "
        "in its file",
    )
    _add_flag(
        move, "--copy-only", "copy only finished coordinations, and leave the old journal in use"
    )
    _add_flag(move, "--cancel", "cancel an unfinished move and keep using the old journal")
    move.set_defaults(journal=None)


# ---- configuration and clusters -----------------------------------------------------------------


def _add_config(verbs: Verbs) -> None:
    about = "check a configuration (exits with 1 if it is invalid), or show the effective settings"
    verb = _add_command(verbs, "config", about, "check unanimity.yaml")
    verb.add_argument("what", choices=("check", "show"))
    verb.add_argument("file", metavar="FILE", help="the YAML file")
    _add_flag(verb, "--origin", "show where each value comes from")


def _add_raft(verbs: Verbs) -> None:
    about = (
        "show a cluster's status (exits with 1 if it has no majority or no leader), change its "
        "members, or recover from a lost majority"
    )
    verb = _add_command(verbs, "raft", about, "status --node 10.0.0.1:7800 --secret-file secret")
    verb.add_argument("what", choices=_RAFT)
    verb.add_argument(
        "subject",
        metavar="NODE",
        nargs="?",
        help="add-node: id=host:port; remove-node, transfer: the node's id",
    )
    verb.add_argument(
        "--node",
        action="append",
        metavar="[ID=]HOST:PORT",
        help="the node to connect to; can be repeated: the next one is tried if a node is "
        "unreachable",
    )
    verb.add_argument(
        "--config", metavar="FILE", help=("read nodes and credentials from this configuration file")
    )
    verb.add_argument(
        "--secret-file", metavar="FILE", help="the file that contains the cluster's secret"
    )
    for name in ("certificate", "key", "authority"):
        verb.add_argument(
            f"--tls-{name}", metavar="FILE", help=(f"the TLS {name} file, in PEM format")
        )
    _add_flag(verb, "--insecure", "connect to other machines without a secret and without TLS")
    _add_number(verb, "--timeout", float, 120.0, "how long to wait for the cluster")
    _add_flag(
        verb,
        "--accept-loss",
        "recover: make the node in --config the only member; by default, only show what "
        "would be lost",
    )
    verb.set_defaults(journal="")


def _add_reset_tokens(verbs: Verbs) -> None:
    about = "make a service's stores accept the fencing tokens of a new or empty lock manager"
    _add_service(_add_command(verbs, "reset-tokens", about, "app.main:service"))


def _add_worker(verbs: Verbs) -> None:
    about = "execute a service's workflows until SIGTERM or Ctrl-C, which drains the running steps"
    verb = _add_command(verbs, "worker", about, "app.main:service --queue gpu --processes 4")
    _add_service(verb)
    verb.add_argument(
        "--queue",
        action="append",
        metavar="NAME",
        help="execute only the workflows that use this queue, or whose steps do; can be repeated",
    )
    _add_number(verb, "--processes", count, 1, "the number of processes")
    verb.add_argument(
        "--listen", metavar="HOST:PORT", help="serve /live, /ready and /metrics at this address"
    )
    verb.add_argument(
        "--drain-seconds",
        type=seconds,
        metavar="SECONDS",
        help="how long to wait for running steps on shutdown (default: timeouts.drain_seconds)",
    )
    verb.add_argument(
        "--log-level",
        choices=("debug", "info", "warning", "error"),
        default="info",
        help="the lowest level to log, unless the application configures logging (default: info)",
    )
    _add_flag(
        verb,
        "--reload",
        "restart when a Python file under the current directory changes (for development)",
    )


def _add_node(verbs: Verbs) -> None:
    about = "run one node of a cluster until SIGTERM or Ctrl-C"
    verb = _add_command(verbs, "node", about, "/etc/unanimity/node.yaml")
    verb.add_argument(
        "file", metavar="FILE", help=("the YAML configuration, including the node_id")
    )


# ---- demo, benchmark and utilities --------------------------------------------------------------


def _add_command_ignoring_journal(
    verbs: Verbs, name: str, about: str, example: str
) -> argparse.ArgumentParser:
    """Add a command that accepts --journal and --config but ignores them."""
    verb = _add_command(verbs, name, about, example)
    for option in ("--journal", "--config"):
        verb.add_argument(option, default="", help=argparse.SUPPRESS)
    verb.set_defaults(config=None)
    return verb


def _add_utilities(verbs: Verbs) -> None:
    demo = _add_command_ignoring_journal(
        verbs,
        "demo",
        "store a folder's documents in three stores, kill the process, and recover",
        "docs --limit 50",
    )
    demo.add_argument(
        "folder",
        metavar="FOLDER",
        nargs="?",
        help="the folder of documents to store (default: built-in documents)",
    )
    demo.add_argument(
        "--into", metavar="PATH", help="keep the stores in this folder, which must be empty"
    )
    demo.add_argument("--limit", type=count, default=2000, help="maximum number of documents")
    demo.add_argument(
        "--width", type=count, default=32, help="number of documents to store concurrently"
    )
    bench = _add_command_ignoring_journal(
        verbs,
        "bench",
        "measure how many coordinations per second this machine and its disk can sustain",
        "--into /var/lib/shop --callers 64",
    )
    bench.add_argument(
        "--into",
        metavar="FOLDER",
        help="a folder on the disk to measure (default: the system's temporary folder)",
    )
    _add_number(bench, "--seconds", interval, 2.0, "duration of the measurement")
    about = "number of concurrent callers (default: %(default)s)"
    bench.add_argument("--callers", type=count, default=16, help=about)
    bench.add_argument(
        "--stores",
        choices=("memory", "files", "sqlite"),
        default="memory",
        help="the kind of the two stores in the benchmark",
    )
    completion = _add_command_ignoring_journal(
        verbs, "completion", "print the completion script for a shell", "bash"
    )
    completion.add_argument("shell", choices=("bash", "zsh", "fish"))
    _add_command_ignoring_journal(verbs, "version", "print the version", "")
