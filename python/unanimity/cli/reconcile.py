"""`unanimity reconcile`: list what a journal has lost, and acknowledge the loss.

Services compare their stores with the journal, and note what they find in it, so this command needs
only the journal. Invariant: it acknowledges only the losses that it has listed.
"""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING, Any

from .._base.formatting import command, count_of, moment, plain
from .._base.times import utc_time
from .._base.workflow_names import call_in
from .._engine import RunHistory
from .._exceptions import InvalidRequest
from .._observe.actions import Action, recorded
from .._operate.control.losses import read_losses
from .._operate.control.offline_actions import OfflineActions
from .._views.text import text_table
from .journal import open_journal
from .output import UsageError, print_json, say
from .services import is_in_cluster
from .signature import signed_reason

if TYPE_CHECKING:
    from .._engine import JournalReader


def reconcile_verb(arguments: Namespace) -> int:
    """Print the losses. Returns 1 if something is left for the operator to do."""
    if is_in_cluster(arguments.journal):
        raise UsageError(
            "a journal in a cluster is not compared with its stores; after a restore, use "
            "`unanimity compare`"
        )
    with open_journal(arguments.journal) as reader:
        _resolve(reader, arguments.commit or [], arguments.abort or [])
        found = read_losses(reader, with_commits=True)
        results = _results(reader, found)
        latest = max([found["restored"] or 0, *(it["at"] for it in found["losses"])])
        results["acknowledged"] = arguments.apply and latest > 0
        if results["acknowledged"]:
            reader.acknowledge_losses(latest)
    if arguments.json:
        print_json(results)
    else:
        _print(results)
    is_open = results["losses"] and not results["acknowledged"]
    return 1 if is_open or any(it["decision"] is None for it in results["held"]) else 0


def _resolve(reader: JournalReader, commits: list[str], aborts: list[str]) -> None:
    if both := set(commits) & set(aborts):
        raise UsageError(f"both --commit and --abort name {plain(min(both))}")
    for id in (*commits, *aborts):
        is_commit = id in commits
        did = f"reconciled: {'commit' if is_commit else 'abort'}"
        why = signed_reason("the journal has lost its records")
        with recorded(reader.record_action, Action(id, did, why)):
            if not (reader.resolve_held(id, is_commit) or (is_commit and _continue(reader, id))):
                raise InvalidRequest(
                    f"no transaction {id!r} is waiting for a decision",
                    hint=f"run `{command('reconcile')}` to list those that are",
                )


def _continue(reader: JournalReader, id: str) -> bool:
    """Count a run's transaction as done, if the run is parked at it."""
    call = call_in(id)
    if call is None or (records := reader.read_run(call[0])) is None:
        return False
    calls = [it for it in RunHistory(records).calls() if it.id_in(call[0]) == id]
    is_parked = any(it.kind == "transaction" and it.needs_code for it in calls)
    reason = signed_reason("its commit was lost with the journal's records")
    return is_parked and OfflineActions(reader).resolve_call(*call, "commit", reason)


def _results(reader: JournalReader, found: dict[str, Any]) -> dict[str, Any]:
    commits = [
        {
            "coordination_id": it["id"],
            "began_at": utc_time(it["at"]),
            "stores": it["stores"],
            "run": _run_of(it["id"]),
        }
        for it in found["commits"]
    ]
    runs = dict.fromkeys(it["run"] for it in commits if it["run"] is not None)
    return {
        "losses": [
            {"detected_at": utc_time(it["at"]), "reason": it["reason"]} for it in found["losses"]
        ],
        "restored_at": None if found["restored"] is None else utc_time(found["restored"]),
        "commits": commits,
        "runs": [{"run": id, "state": _state_of(reader.describe(id))} for id in runs],
        "unfinished": [
            {"coordination_id": id, "stores": stores} for id, stores in found["unfinished"].items()
        ],
        "held": [
            {"coordination_id": it["id"], "stores": it["stores"], "decision": it["decision"]}
            for it in found["held"]
        ],
        "stores_asked": found["asked"],
        "stores_not_asked": found["unasked"],
    }


def _run_of(id: str) -> str | None:
    """Return the run of a transaction whose id is `RUN//n`, or that of a later attempt."""
    call = call_in(id) or call_in(id.rpartition("~")[0])
    return None if call is None else call[0]


def _state_of(row: dict[str, Any] | None) -> str:
    if row is None:
        return "lost"
    return "open" if row["completed_at"] is None else "finished"


def _print(results: dict[str, Any]) -> None:
    if not results["losses"] and not results["held"]:
        say("no service has found that the journal has lost records")
    for loss in results["losses"][:1]:
        say(f"{moment(loss['detected_at'])}: the journal has lost records: {plain(loss['reason'])}")
        _print_commits(results)
    for held in results["held"]:
        id = held["coordination_id"]
        say(f"\n{plain(id)} is prepared in {plain(', '.join(held['stores']))}")
        if held["decision"] is None:
            commit = command("reconcile", commit=id)
            say(f"    if another store has its change, run `{commit}`; otherwise use --abort")
        else:
            say(f"    a service with that store will deliver the {held['decision']}")
    if results["acknowledged"]:
        say(f"\nthe {'loss' if results['losses'] else 'restore'} is acknowledged")
    elif results["losses"]:
        say(f"\nkeep this list, and acknowledge the loss with `{command('reconcile')} --apply`")
    elif results["restored_at"]:
        say(
            f"\nthe journal was restored at {moment(results['restored_at'])}, so rollbacks wait "
            "for unreachable stores; once a service has started for each store, acknowledge the "
            f"restore with `{command('reconcile')} --apply`"
        )


def _print_commits(results: dict[str, Any]) -> None:
    say(f"\nthe stores have {count_of(len(results['commits']), 'commit')} that the journal lacks")
    rows = [
        (it["coordination_id"], moment(it["began_at"]), ", ".join(it["stores"]), it["run"])
        for it in results["commits"]
    ]
    if rows:
        say(text_table(("coordination", "began", "stores", "run"), rows, None))
    if results["runs"]:
        say("\nan open run is parked at its lost commit until you retry it; a lost run is gone")
        say(text_table(("run", "state"), [tuple(it.values()) for it in results["runs"]], None))
    if work := [(it["coordination_id"], ", ".join(it["stores"])) for it in results["unfinished"]]:
        say("\nthis work had begun, and will be neither finished nor undone; check its stores")
        say(text_table(("coordination", "stores"), work, None))
    say(f"\nstores asked: {plain(', '.join(results['stores_asked'])) or 'none'}")
    for store, reason in results["stores_not_asked"].items():
        say(f"could not ask {plain(store)}: {plain(reason)}")
