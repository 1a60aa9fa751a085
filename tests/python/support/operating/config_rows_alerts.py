"""One check ("row") per alert setting, which verifies that a service honours the setting.

These rows are added to those of `config_rows`.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import hmac
from datetime import datetime, timedelta, timezone
from functools import partial
from typing import Any

import trustme

from ledger import Ledger, request
from operating.alert_recorder import Heard, fail
from operating.config_rows import PATIENCE, World, alone, cross, row
from servers.server_places import free_ports
from servers.webhook_receiver import WebhookReceiver
from unanimity import (
    CommitResult,
    LocalLockManager,
    LogAlerting,
    RaftConsensusService,
    UnanimityError,
    WebhookAlerting,
    durable,
)
from user_code.own_consensus import Agreement
from waiting import until

LOOKS = "evaluation_interval_seconds"


def settings(**alerts: Any) -> dict[str, Any]:
    return {"monitoring": {"alerts": {LOOKS: 0.02, **alerts}}, "journal": "memory:"}


async def _failing(world: World, of: int, fires: bool, **alerts: Any) -> Heard:
    """Fail one of several coordinations, and return the alerts up to the next evaluation."""
    heard, ledger = Heard(), Ledger("left")
    config = settings(**alerts)
    async with world.service(config, {"left": ledger}, alerting_service=heard) as service:
        asked = [request(f"good{number}", "left") for number in range(of - 1)]
        for result in await asyncio.gather(*map(service.coordinate_transaction, asked)):
            assert result.success
        await fail(service, ledger, 1)
        if fires:
            await heard.hear("high_failure_rate", "firing")
        await _looks(service, 3)
    return heard


async def _looks(service: Any, count: int) -> None:
    """Wait for the given number of further rule evaluations."""
    rules, seen = service._watch._rules, 0
    judge = rules.evaluate

    def judged(*arguments: Any) -> Any:
        nonlocal seen
        seen += 1
        return judge(*arguments)

    rules.evaluate = judged
    await until(lambda: seen >= count, "the rules looked")


@row("monitoring.alerts.high_failure_rate_threshold")
async def _(world: World) -> None:
    for threshold, fires in ((0.04, True), (0.05, False)):
        heard = await _failing(world, 20, fires, high_failure_rate_threshold=threshold)
        assert bool(heard.of("high_failure_rate", "firing")) == fires


@row("monitoring.alerts.minimum_samples")
async def _(world: World) -> None:
    for least, fires in ((3, True), (4, False)):
        heard = await _failing(world, 3, fires, minimum_samples=least)
        assert bool(heard.of("high_failure_rate", "firing")) == fires


@row("monitoring.alerts.high_latency_threshold_ms")
async def _(world: World) -> None:
    class Slow(Ledger):
        async def prepare_transaction(self, request: Any) -> Any:
            await asyncio.sleep(0.01)
            return await super().prepare_transaction(request)

    for threshold, fires in ((1, True), (3_600_000, False)):
        heard = Heard()
        config = settings(high_latency_threshold_ms=threshold, minimum_samples=1)
        stores = {"left": Slow("left")}
        async with world.service(config, stores, alerting_service=heard) as service:
            assert (await service.coordinate_transaction(request("t1", "left"))).success
            if fires:
                await heard.hear("high_latency", "firing")
            await _looks(service, 3)
        assert bool(heard.of("high_latency", "firing")) == fires


@row("monitoring.alerts.deadlock_rate_threshold_per_hour")
async def _(world: World) -> None:
    for threshold, fires in ((0, True), (1, False)):
        heard = Heard()
        config = settings(deadlock_rate_threshold_per_hour=threshold)
        async with (
            LocalLockManager() as manager,
            world.service(config, lock_manager=manager, alerting_service=heard) as service,
        ):
            await cross(manager, PATIENCE)
            if fires:
                await heard.hear("deadlock_rate", "firing")
            await _looks(service, 3)
        assert bool(heard.of("deadlock_rate", "firing")) == fires


@row("monitoring.alerts.in_doubt_age_threshold_seconds")
async def _(world: World) -> None:
    for threshold, fires in ((0.01, True), (3_600, False)):
        heard, agreement = Heard(), Agreement()
        agreement.hang = asyncio.Event()
        config = settings(in_doubt_age_threshold_seconds=threshold)
        objects = {"consensus_service": agreement, "alerting_service": heard}
        async with world.service(config, {"left": Ledger("left")}, **objects) as service:
            task = asyncio.create_task(service.coordinate_transaction(request("t1", "left")))
            await asyncio.wait_for(agreement.asked.wait(), PATIENCE)
            if fires:
                await heard.hear("in_doubt", "firing")
            else:
                await _looks(service, 5)
            agreement.hang.set()
            await task
        assert bool(heard.of("in_doubt", "firing")) == fires


@row("monitoring.alerts.undelivered_age_threshold_seconds")
async def _(world: World) -> None:
    for threshold, fires in ((0.01, True), (3_600, False)):
        heard, ledger = Heard(), Ledger("left")
        ledger.commit_answer = OSError("away")
        config = {
            **settings(undelivered_age_threshold_seconds=threshold),
            "timeouts": {"commit_phase_timeout_seconds": 0.05},
        }
        async with world.service(config, {"left": ledger}, alerting_service=heard) as service:
            assert (await service.coordinate_transaction(request("t1", "left"))).success
            if fires:
                await heard.hear("undelivered", "firing")
            else:
                await _looks(service, 5)
            ledger.commit_answer = None
            await service.wait_for("t1", PATIENCE)
        assert bool(heard.of("undelivered", "firing")) == fires


@row("monitoring.alerts.parked_age_threshold_seconds")
async def _(world: World) -> None:
    for threshold, fires in ((0.01, True), (3_600, False)):
        heard, ledger = Heard(), Ledger("left")
        ledger.commit_answer = CommitResult("left", "FAILED", "disk on fire")
        config = settings(parked_age_threshold_seconds=threshold)
        async with world.service(config, {"left": ledger}, alerting_service=heard) as service:
            await service.coordinate_transaction(request("t1", "left"))
            if fires:
                await heard.hear("parked", "firing")
            else:
                await _looks(service, 5)
        assert bool(heard.of("parked", "firing")) == fires


@durable.workflow(queue=durable.Queue("held", max_running=1))
async def _held() -> None: ...


@row("monitoring.alerts.backlog_age_threshold_seconds")
async def _(world: World) -> None:
    for threshold, fires in ((0.01, True), (3_600, False)):
        heard, config = Heard(), settings(backlog_age_threshold_seconds=threshold)
        async with world.service(config, {}, alerting_service=heard, workflows=[_held]) as service:
            await service.get_queue("held").pause()
            await service.start_workflow(_held)
            await (heard.hear("backlog", "firing") if fires else _looks(service, 5))
        assert bool(heard.of("backlog", "firing")) == fires


async def _leads(node: Any) -> bool:
    """Try to make a node the leader. On a busy machine it may lose that or a later election."""
    if node.leader_id not in (None, node.node_id):
        with contextlib.suppress(UnanimityError):
            await node.transfer_leadership(node.node_id)
    return bool(node.leader_id == node.node_id)


async def _reports_member(node: Any, heard: Heard) -> bool:
    """Only the leader reports a missing member."""
    return await _leads(node) and bool(heard.of("member_gone", "firing"))


@row("monitoring.alerts.member_gone_threshold_seconds")
async def _(world: World) -> None:
    times = {"election_timeout_ms": 300, "heartbeat_interval_ms": 60}
    for threshold, fires in ((0.05, True), (3_600, False)):
        heard, ports = Heard(), free_ports(3)
        nodes = [f"{name}=127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True)]
        config = {
            **settings(member_gone_threshold_seconds=threshold),
            "node_id": "a",
            "data_dir": "memory:",
            "consensus": {"cluster_nodes": nodes, **times},
        }
        b, c = (
            RaftConsensusService(name, nodes, *times.values(), data_dir="memory:") for name in "bc"
        )
        async with b, c, world.service(config, alerting_service=heard) as service:
            await until(partial(_leads, service.consensus), "a leads")
            await c.close()
            if fires:
                await until(partial(_reports_member, service.consensus, heard), "a reports c")
            else:
                await _looks(service, 30)
        assert bool(heard.of("member_gone", "firing")) == fires


@row("monitoring.alerts.certificate_expiry_threshold_days")
async def _(world: World) -> None:
    authority = trustme.CA()
    soon = datetime.now(timezone.utc) + timedelta(days=10)
    issued = authority.issue_cert("a", not_after=soon)
    paths = {name: str(world.folder / name) for name in ("certificate", "key", "authority")}
    issued.cert_chain_pems[0].write_to_path(paths["certificate"])
    issued.private_key_pem.write_to_path(paths["key"])
    authority.cert_pem.write_to_path(paths["authority"])
    for threshold, fires in ((14, True), (5, False)):
        heard = Heard()
        config = {
            **settings(certificate_expiry_threshold_days=threshold),
            **alone(world, tls=paths),
        }
        async with world.service(config, alerting_service=heard) as service:
            if fires:
                await heard.hear("certificate_expiry", "firing")
            else:
                await _looks(service, 3)
            lines = service.metrics.render().splitlines()
            (line,) = (one for one in lines if f'file="{paths["certificate"]}"' in one)
            assert float(line.split()[-1]) == int(soon.timestamp())
        assert bool(heard.of("certificate_expiry", "firing")) == fires
    # The process remembers the file, and would alert the services of later tests.
    renewed = authority.issue_cert("a")
    renewed.cert_chain_pems[0].write_to_path(paths["certificate"])
    renewed.private_key_pem.write_to_path(paths["key"])
    heard = Heard()
    config = {**settings(), **alone(world, tls=paths)}
    async with world.service(config, alerting_service=heard) as service:
        await _looks(service, 3)
    assert not heard.of("certificate_expiry", "firing")


@row("monitoring.alerts.window_seconds", "monitoring.alerts.resolve_after_seconds")
async def _(world: World) -> None:
    for short, ends in (({"window_seconds": 3, "resolve_after_seconds": 0.1}, True), ({}, False)):
        heard, ledger = Heard(), Ledger("left")
        config = settings(**short)
        async with world.service(config, {"left": ledger}, alerting_service=heard) as service:
            await fail(service, ledger, 20)
            await heard.hear("high_failure_rate", "firing")
            if ends:
                await heard.hear("high_failure_rate", "resolved")
            else:
                await _looks(service, 10)
        assert bool(heard.of("high_failure_rate", "resolved")) == ends


@row("monitoring.alerts.repeat_interval_seconds")
async def _(world: World) -> None:
    for interval, again in ((0.05, True), (3_600, False)):
        heard, ledger = Heard(), Ledger("left")
        config = settings(repeat_interval_seconds=interval)
        async with world.service(config, {"left": ledger}, alerting_service=heard) as service:
            await fail(service, ledger, 20)

            def told() -> int:
                return len(heard.of("high_failure_rate", "firing"))  # noqa: B023

            if again:
                await until(lambda: told() >= 3, "it was told again")
            else:
                await until(told, "it was told")
                await _looks(service, 10)
                assert told() == 1


@row("monitoring.alerts.enabled", "monitoring.alerts.evaluation_interval_seconds")
async def _(world: World) -> None:
    for alerts, looks in (({}, True), ({LOOKS: 3_600}, False), ({"enabled": False}, False)):
        heard, ledger = Heard(), Ledger("left")
        config = settings(**alerts)
        async with world.service(config, {"left": ledger}, alerting_service=heard) as service:
            await fail(service, ledger, 20)
            if looks:
                await heard.hear("high_failure_rate", "firing")
            # Alerting does not affect the service's behaviour.
            assert (await service.coordinate_transaction(request("good", "left"))).success
        assert bool(heard.of("high_failure_rate", "firing")) == looks
        assert (service._watch is None) == (alerts == {"enabled": False})


@row("monitoring.alerts.webhook_url", "monitoring.alerts.webhook_secret")
async def _(world: World) -> None:
    assert isinstance(world.service({}).alerting, LogAlerting)
    ledger = Ledger("left")
    with WebhookReceiver() as receiver:
        config = settings(webhook_url=receiver.url, webhook_secret="swordfish")
        service = world.service(config, {"left": ledger})
        assert isinstance(service.alerting, WebhookAlerting)
        async with service:
            await fail(service, ledger, 20)
            await asyncio.to_thread(receiver.wait_for, 1)
        # The service created it, and so has closed it.
        assert service.alerting._delivery._close_deadline is not None
        # Another alert may be about a certificate that an earlier test used.
        post, *_ = receiver.posts
    fields = dict(field.split("=") for field in post.headers["x-unanimity-signature"].split(","))
    signed = fields["t"].encode() + b"." + post.body
    assert hmac.new(b"swordfish", signed, hashlib.sha256).hexdigest() == fields["v1"]
    shown = str(world.config(config).to_mapping())
    assert "swordfish" not in shown and "s3cr3t-path" not in shown
