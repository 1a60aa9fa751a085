"""The argument parser of `unanimity`: every verb with its arguments and an example.

It imports no module of a verb. Invariants: every verb has `-h` with an example that can be run, and
`--json` if programs can use its output. Tests compare `docs/reference/cli.md` and the completions
of shells with this parser.
"""

from __future__ import annotations

import argparse
from typing import TypeAlias

from .values import address, age, count, interval, port, reason, seconds

Verbs: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"

_RAFT = ("status", "add-node", "remove-node", "transfer", "recover")


class _Version(argparse.Action):
    """Print the version, without asking for a command."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        from .._engine import version
        from .output import say

        say(f"unanimity {version()}")
        parser.exit()


def build_parser() -> argparse.ArgumentParser:
    """Make the parser of all verbs."""
    parser = argparse.ArgumentParser(
        prog="unanimity",
        description="Inspect and repair coordinated changes of several stores, and try them out.",
        epilog="examples:\n  unanimity demo\n  unanimity status --journal unanimity.db\n\n"
        "exit codes: 0 fine, 1 the thing asked about is bad or missing, 2 usage, 130 interrupted",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action=_Version, nargs=0, help="print the version and exit")
    verbs = parser.add_subparsers(dest="verb", metavar="COMMAND", required=True)
    _add_inspection(verbs)
    _add_locks(verbs)
    _add_repair(verbs)
    _add_maintenance(verbs)
    _add_config(verbs)
    _add_raft(verbs)
    _add_node(verbs)
    _add_trials(verbs)
    return parser


def _plain_verb(verbs: Verbs, name: str, about: str, example: str) -> argparse.ArgumentParser:
    """Add a verb without a journal."""
    verb = verbs.add_parser(
        name,
        help=about,
        description=about[0].upper() + about[1:] + ".",
        epilog=f"example:\n  unanimity {name}{' ' * bool(example)}{example}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    verb.add_argument("--json", action="store_true", help="print one JSON document")
    return verb


def _verb(verbs: Verbs, name: str, about: str, example: str = "") -> argparse.ArgumentParser:
    """Add a verb with the options for a journal."""
    verb = _plain_verb(verbs, name, about, example)
    verb.add_argument(
        "--journal",
        type=address,
        metavar="PATH",
        help="the journal: a file or postgresql://..., or @FILE or env:NAME that holds the "
        "address (default: UNANIMITY_JOURNAL, then unanimity.db)",
    )
    verb.add_argument(
        "--config", metavar="FILE", help="take the journal and the servers from this configuration"
    )
    return verb


# ---- inspection ---------------------------------------------------------------------------------


def _add_inspection(verbs: Verbs) -> None:
    _verb(
        verbs,
        "status",
        "count coordinations by state; exits with 1 if one requires manual action",
        "--journal unanimity.db",
    )
    listing = _verb(verbs, "list", "list coordinations, latest first", "--state aborted --limit 20")
    _add_filter(listing)
    listing.add_argument(
        "--limit",
        type=count,
        default=100,
        metavar="N",
        help="maximum number of rows (default: 100)",
    )
    listing.add_argument(
        "--runs", action="store_true", help="only runs of workflows, each with what it does now"
    )
    _add_short(listing)
    show = _verb(verbs, "show", "show everything about one coordination", "order-4711")
    show.add_argument("id", metavar="ID", help="the coordination id")
    _add_short(show)
    stuck = _verb(
        verbs,
        "stuck",
        "list what is in doubt, waiting or parked, with the reason and the next step; "
        "exits with 1 if there is any",
        "--after 60",
    )
    _add_after(stuck)
    stuck.add_argument(
        "--limit",
        type=count,
        default=100,
        metavar="N",
        help="maximum number of rows (default: 100)",
    )
    stuck.add_argument(
        "--summary", action="store_true", help="only count the coordinations of each cause"
    )
    _add_top(verbs)
    console = _verb(
        verbs,
        "console",
        "show a journal and its running services in the browser, until Ctrl-C",
        "--journal unanimity.db",
    )
    console.add_argument(
        "--port", type=port, default=0, metavar="PORT", help="the port (default: any free one)"
    )
    console.add_argument(
        "--read-only", action="store_true", help="show everything, and change nothing"
    )
    _add_doctor(verbs)
    _add_events(verbs)


def _add_short(verb: argparse.ArgumentParser) -> None:
    verb.add_argument(
        "--short",
        action="store_true",
        help="in JSON, cut long texts, arrays and lists, and say how long they are",
    )


def _add_filter(verb: argparse.ArgumentParser) -> None:
    verb.add_argument("--state", action="append", help="only this state; can be repeated")
    verb.add_argument("--type", help="only this coordination type")
    verb.add_argument("--store", help="only those in which this store takes part")
    verb.add_argument(
        "--since", metavar="TIME", help="only those that started at or after this time"
    )
    verb.add_argument(
        "--until", metavar="TIME", help="only those that started at or before this time"
    )


def _add_after(verb: argparse.ArgumentParser) -> None:
    verb.add_argument(
        "--after",
        type=seconds,
        default=30.0,
        metavar="SECONDS",
        help="how long without progress until a coordination counts as waiting (default: "
        "%(default)g)",
    )


def _add_top(verbs: Verbs) -> None:
    top = _verb(
        verbs,
        "top",
        "show running and stuck coordinations and the rate, refreshed continuously; in "
        "a pipe only once",
        "--interval 1",
    )
    _add_after(top)
    top.add_argument("--once", action="store_true", help="print once and exit")
    top.add_argument(
        "--interval",
        type=interval,
        default=2.0,
        metavar="SECONDS",
        help="time between refreshes (default: %(default)g)",
    )
    top.add_argument(
        "--limit", type=count, default=20, metavar="N", help="maximum number of rows (default: 20)"
    )


def _add_doctor(verbs: Verbs) -> None:
    doctor = _verb(
        verbs,
        "doctor",
        "check a journal, its servers and its stores, and say how to fix problems; "
        "exits with 1 if there are any",
        "--journal unanimity.db --store shop=sqlite:shop.db",
    )
    _add_stores(doctor)
    doctor.add_argument(
        "--before-upgrade",
        action="store_true",
        help="check what an upgrade from an older version needs, and change nothing",
    )


def _add_events(verbs: Verbs) -> None:
    verb = _verb(verbs, "events", "show the events of event sourcing", "tail --stream order-4711")
    verb.add_argument("what", choices=("tail",), help="tail: the latest events, in order")
    verb.add_argument("--stream", metavar="ID", help="only this stream")
    verb.add_argument("--type", help="only events of this type")
    verb.add_argument(
        "--from",
        dest="position",
        type=count,
        metavar="POSITION",
        help="start at this global position (with --stream: at this version) instead of at the end",
    )
    verb.add_argument(
        "--limit",
        type=count,
        default=20,
        metavar="N",
        help="maximum number of events (default: 20)",
    )
    verb.add_argument("--follow", action="store_true", help="keep running and print new events")


def _add_locks(verbs: Verbs) -> None:
    locks = _verb(
        verbs, "locks", "show who holds which locks, and who waits for them", "shop/apples"
    )
    locks.add_argument("resource", metavar="RESOURCE", nargs="?", help="only this resource")
    _add_manager(locks)
    deadlocks = _verb(
        verbs,
        "deadlocks",
        "show who waits for whom; exits with 1 if there is a deadlock",
        "--postgres postgresql://localhost/locks --svg waits.svg",
    )
    _add_manager(deadlocks)
    deadlocks.add_argument("--dot", action="store_true", help="print the graph in Graphviz format")
    deadlocks.add_argument("--svg", metavar="FILE", help="draw the graph into this file")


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
    _verb(
        verbs,
        "dead-letters",
        "list steps whose retries are exhausted; exits with 1 if there are any",
    )
    _add_redrive(verbs)
    recover = _verb(
        verbs,
        "recover",
        "finish coordinations that a dead process left open",
        "--store shop=sqlite:shop.db --store blobs=files:blobs",
    )
    _add_stores(recover)
    recover.add_argument(
        "--dry-run", action="store_true", help="only print what would become of each coordination"
    )
    _add_compare(verbs)
    _add_erase(verbs)
    _add_adopt(verbs)
    resolve = _verb(
        verbs,
        "resolve",
        "decide the outcome of a coordination manually",
        "order-4711 commit --reason 'the bank confirmed it'",
    )
    resolve.add_argument("id", metavar="ID", help="the coordination id")
    resolve.add_argument(
        "outcome",
        choices=("commit", "abort", "retry"),
        help="retry: a running service asks the stores again that have refused the decision",
    )
    _add_reason(resolve)
    resolve.add_argument("--dry-run", action="store_true", help="only print what would be recorded")
    abort = _verb(
        verbs,
        "abort",
        "abort a coordination before its decision; exits with 1 if it is committed",
        "order-4711 --reason 'the customer cancelled'",
    )
    abort.add_argument("id", metavar="ID", help="the coordination id")
    _add_reason(abort)
    _add_workflows(verbs)
    pause = _verb(
        verbs,
        "pause",
        "give a store no new work, for example while its server is maintained",
        "shop --reason 'upgrade of the database'",
    )
    pause.add_argument("store", metavar="STORE", help="the store's name")
    _add_reason(pause, "the reason, which callers are told")
    resume = _verb(verbs, "resume", "give a paused store work again", "shop")
    resume.add_argument("store", metavar="STORE", help="the store's name")


def _add_workflows(verbs: Verbs) -> None:
    send = _verb(
        verbs,
        "send",
        "send a message to a run of a workflow; exits with 1 if it has ended",
        "order-4711 approval '\"yes\"'",
    )
    send.add_argument("id", metavar="ID", help="the id of the run")
    send.add_argument("topic", metavar="TOPIC", help="what the workflow waits for")
    send.add_argument("value", metavar="VALUE", nargs="?", help="the value, as JSON")
    send.add_argument(
        "--message-id", metavar="ID", help="a message with a known id is not sent again"
    )
    check = _verb(
        verbs,
        "check-workflows",
        "try the code here on all open runs; exits with 1 if one cannot go on with it",
        "shop.main:service",
    )
    check.add_argument(
        "service", metavar="SERVICE", help="MODULE:NAME of the service, or of what makes it"
    )
    check.add_argument(
        "--ignore-others",
        action="store_true",
        help="ignore runs of workflows that this service does not have, because another one has "
        "them",
    )


def _add_reason(
    verb: argparse.ArgumentParser,
    about: str = "the reason, which is stored in the journal",
    *,
    is_needed: bool = True,
) -> None:
    verb.add_argument("--reason", type=reason, required=is_needed, help=about)


def _add_redrive(verbs: Verbs) -> None:
    one = _verb(verbs, "redrive", "retry a parked step", "order-4711:2")
    one.add_argument("operation", metavar="OPERATION_ID", help="the operation's id")
    one.add_argument(
        "--coordination",
        metavar="ID",
        help="the coordination id, if several coordinations have that operation",
    )
    every = _verb(
        verbs,
        "redrive-all",
        "retry all parked steps, or those that fit",
        "--store shop --reason 'the disk is replaced'",
    )
    every.add_argument("--store", metavar="STORE", help="only those of this store")
    every.add_argument(
        "--message",
        metavar="TEXT",
        help="only those whose error contains this text, such as a code",
    )
    every.add_argument("--coordination", metavar="ID", help="only those of this coordination")
    for verb in (one, every):
        _add_reason(verb, is_needed=False)
        verb.add_argument(
            "--dry-run", action="store_true", help="only print how many steps would be retried"
        )


def _add_compare(verbs: Verbs) -> None:
    compare = _verb(
        verbs,
        "compare",
        "find ids that a store lacks or has too many of, and repair them; exits with 1 if any "
        "are left",
        "rows=facts.id files=facts/{}.txt --store rows=sqlite:facts.db --store files=files:texts",
    )
    compare.add_argument(
        "keys",
        metavar="NAME=KEYS",
        nargs="+",
        help="where a store has the ids: TABLE.COLUMN, or a key with {} for the id",
    )
    _add_stores(compare)
    compare.add_argument(
        "--truth", metavar="NAME", help="the store that is right (default: the first one)"
    )
    compare.add_argument(
        "--contents",
        action="append",
        default=[],
        metavar="NAME=COLUMN",
        help="compare this column too, or 'value' of a key-value store; can be repeated",
    )
    compare.add_argument(
        "--repair",
        action="store_true",
        help="make the other stores what the truth is; without this, only show what would be done",
    )
    compare.add_argument(
        "--limit",
        type=count,
        default=100,
        metavar="N",
        help="maximum number of rows (default: 100)",
    )


def _add_erase(verbs: Verbs) -> None:
    erase = _verb(
        verbs,
        "erase",
        "delete what belongs to a person from all stores and from the journal; exits with 1 if "
        "anything is left",
        "ann rows=facts.id files=facts/{}.txt --store rows=sqlite:facts.db --store "
        "files=files:texts",
    )
    erase.add_argument(
        "subject", metavar="SUBJECT", help="the person, as the column of the first table names it"
    )
    erase.add_argument(
        "keys",
        metavar="NAME=KEYS",
        nargs="+",
        help="where a store has the ids: TABLE.COLUMN, or a key with {} for the id",
    )
    erase.add_argument(
        "--column",
        default="subject",
        help="the column that names the person (default: %(default)s)",
    )
    _add_stores(erase)


def _add_adopt(verbs: Verbs) -> None:
    adopt = _plain_verb(
        verbs,
        "adopt",
        "show what a memory has to do to take over a table and embeddings that were there before "
        "it, and do it; exits with 1 if anything is left",
        "app:memory --id-field note_id",
    )
    adopt.add_argument(
        "memory", metavar="MODULE:NAME", help="a Memory, or a function that returns one"
    )
    adopt.add_argument(
        "keys",
        metavar="NAME=KEYS",
        nargs="*",
        help="compare another store of its service, too: TABLE.COLUMN, LABEL.PROPERTY of a graph, "
        "or a key with {} for the id",
    )
    adopt.add_argument(
        "--id-field",
        metavar="FIELD",
        help="the field of each point that has the id of its row, such as metadata.note_id",
    )
    adopt.add_argument(
        "--apply", action="store_true", help="do it; without this, only show what would be done"
    )


def _add_stores(verb: argparse.ArgumentParser) -> None:
    verb.add_argument(
        "--store",
        action="append",
        default=[],
        metavar="NAME=KIND:WHERE",
        help="a store by its kind and its path or address, such as rows=sqlite:shop.db; an unknown"
        " KIND is answered with all of them; WHERE may be @FILE or env:NAME that holds the address;"
        " can be repeated",
    )
    verb.add_argument(
        "--stores",
        metavar="MODULE:NAME",
        help="a dict of stores by name, or a function that returns one",
    )


# ---- maintenance --------------------------------------------------------------------------------


def _add_maintenance(verbs: Verbs) -> None:
    backup = _verb(
        verbs,
        "backup",
        "copy a journal, or the state of a cluster, into a new file while it is in use",
        "shop-backup.db --journal shop.db",
    )
    backup.add_argument("file", metavar="FILE", help="the new file")
    restore = _verb(
        verbs,
        "restore",
        "put a backup in the place of a journal, or of a node's data; what was there is kept",
        "shop-backup.db --journal shop.db",
    )
    restore.add_argument("file", metavar="FILE", help="the backup")
    _add_move(verbs)
    migrate = _verb(verbs, "migrate", "upgrade the tables of the journal, locks, events and stores")
    migrate.add_argument(
        "--store",
        action="append",
        default=[],
        metavar="NAME=postgres:WHERE",
        help="a PostgreSQL store whose tables are upgraded too; can be repeated",
    )
    migrate.add_argument(
        "--print-sql",
        action="store_true",
        help="only print the statements that create or upgrade the tables in PostgreSQL",
    )
    migrate.add_argument(
        "--tables",
        choices=("journal", "stores"),
        default="journal",
        help="with --print-sql: those of the journal, locks and events, or of stores",
    )
    migrate.add_argument(
        "--wait",
        type=seconds,
        default=60.0,
        metavar="SECONDS",
        help="how long to try a change of a table that is in use (default: %(default)g)",
    )
    gc = _verb(
        verbs,
        "gc",
        "remove old finished coordinations; open ones are never removed",
        "--older-than 7d --dry-run",
    )
    gc.add_argument(
        "--older-than",
        type=age,
        metavar="AGE",
        help="remove those that ended longer ago than this: 30d, 12h, 45m, 90s (default: "
        "retention.finished_days)",
    )
    _add_stores(gc)
    gc.add_argument("--dry-run", action="store_true", help="only print how many would be removed")
    gc.add_argument(
        "--batch",
        type=count,
        default=500,
        metavar="N",
        help="how many to remove in one transaction (default: %(default)s)",
    )
    gc.add_argument(
        "--shrink",
        action="store_true",
        help="afterwards rewrite the file to release its free space",
    )
    export = _verb(
        verbs,
        "export",
        "export the history, one coordination per line, latest first",
        "--since 2030-01-01 --format csv",
    )
    _add_filter(export)
    export.add_argument(
        "--format", choices=("jsonl", "csv"), help="JSON lines (the default), or a table"
    )
    _add_short(export)


def _add_move(verbs: Verbs) -> None:
    move = _plain_verb(
        verbs,
        "move",
        "move a journal in a file to PostgreSQL or a cluster, while services use it",
        "shop.db postgresql://db/shop",
    )
    move.add_argument("old", type=address, metavar="OLD", help="the journal's file")
    move.add_argument(
        "new",
        nargs="?",
        type=address,
        metavar="NEW",
        help="postgresql://..., or @FILE or env:NAME that holds the address",
    )
    move.add_argument(
        "--config",
        metavar="FILE",
        help="instead of NEW: move it to the cluster or the database of this configuration",
    )
    move.add_argument(
        "--leave-bus",
        action="store_true",
        help="to a cluster, which keeps no event bus: the bus beside the journal stays in its file",
    )
    move.add_argument(
        "--copy-only",
        action="store_true",
        help="copy what has ended, and leave the old journal in use",
    )
    move.add_argument(
        "--cancel",
        action="store_true",
        help="give an unfinished move up: the old journal goes on",
    )
    move.set_defaults(journal=None)


# ---- configuration and clusters -----------------------------------------------------------------


def _add_config(verbs: Verbs) -> None:
    about = "check a configuration (exits with 1 if it is wrong), or show the resulting settings"
    verb = _plain_verb(verbs, "config", about, "check unanimity.yaml")
    verb.add_argument("what", choices=("check", "show"))
    verb.add_argument("file", metavar="FILE", help="the YAML file")
    verb.add_argument("--origin", action="store_true", help="show where each value comes from")


def _add_raft(verbs: Verbs) -> None:
    about = (
        "show a cluster's status (exits with 1 without a majority or a leader), "
        "change its members, or recover from a lost majority"
    )
    verb = _plain_verb(verbs, "raft", about, "status --node 10.0.0.1:7800 --secret-file secret")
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
    verb.add_argument("--config", metavar="FILE", help="take nodes and credentials from this file")
    verb.add_argument(
        "--secret-file", metavar="FILE", help="the file that contains the cluster's secret"
    )
    for name in ("certificate", "key", "authority"):
        verb.add_argument(f"--tls-{name}", metavar="FILE", help=f"the file of the {name}, in PEM")
    verb.add_argument(
        "--insecure",
        action="store_true",
        help="connect to other machines without a secret and without TLS",
    )
    verb.add_argument(
        "--timeout", type=float, default=120.0, metavar="SECONDS", help="(default: %(default)g)"
    )
    verb.add_argument(
        "--accept-loss",
        action="store_true",
        help="recover: let the node of --config go on alone; without this, only show what is lost",
    )
    verb.set_defaults(journal="")


def _add_node(verbs: Verbs) -> None:
    about = "run one node of a cluster until SIGTERM or Ctrl-C"
    verb = _plain_verb(verbs, "node", about, "/etc/unanimity/node.yaml")
    verb.add_argument("file", metavar="FILE", help="the YAML configuration, with its node_id")


# ---- trials -------------------------------------------------------------------------------------


def _verb_ignoring_journal(
    verbs: Verbs, name: str, about: str, example: str
) -> argparse.ArgumentParser:
    """Add a verb that accepts --journal and --config, and ignores them."""
    verb = _plain_verb(verbs, name, about, example)
    for option in ("--journal", "--config"):
        verb.add_argument(option, default="", help=argparse.SUPPRESS)
    verb.set_defaults(config=None)
    return verb


def _add_trials(verbs: Verbs) -> None:
    demo = _verb_ignoring_journal(
        verbs,
        "demo",
        "store a folder's documents in three stores, kill the process, and recover",
        "docs --limit 50",
    )
    demo.add_argument(
        "folder",
        metavar="FOLDER",
        nargs="?",
        help="folder with documents (default: built-in documents)",
    )
    demo.add_argument(
        "--into", metavar="PATH", help="keep the stores in this folder, which must be empty"
    )
    demo.add_argument("--limit", type=count, default=2000, help="maximum number of documents")
    demo.add_argument(
        "--width", type=count, default=32, help="how many documents to store concurrently"
    )
    bench = _verb_ignoring_journal(
        verbs,
        "bench",
        "measure how many coordinations per second this machine and its disk can do",
        "--into /var/lib/shop --callers 64",
    )
    bench.add_argument(
        "--into",
        metavar="FOLDER",
        help="a folder on the disk to measure (default: the folder for temporary files)",
    )
    bench.add_argument(
        "--seconds",
        type=interval,
        default=2.0,
        help="duration of the measurement (default: %(default)g)",
    )
    bench.add_argument(
        "--callers",
        type=count,
        default=16,
        help="number of concurrent callers (default: %(default)s)",
    )
    bench.add_argument(
        "--stores",
        choices=("memory", "files", "sqlite"),
        default="memory",
        help="the kind of the two stores",
    )
    completion = _verb_ignoring_journal(
        verbs, "completion", "print the completion script for a shell", "bash"
    )
    completion.add_argument("shell", choices=("bash", "zsh", "fish"))
    _verb_ignoring_journal(verbs, "version", "print the version", "")
