"""Code in the style of the original interface. A type checker rejects only the marked lines."""

from dataclasses import dataclass
from typing import Any

from unanimity import (
    CoordinationEventHandler,
    CoordinationRequest,
    CoordinationResult,
    CoordinationService,
    IConsensusService,
    IDistributedLockManager,
    IEventBus,
    IMetricsCollector,
    IStorageStore,
    LockType,
)


class Store(IStorageStore):
    async def abort_transaction(self, transaction_id: str) -> None:
        pass


class Collector(IMetricsCollector):
    def increment_counter(self, name: str, labels: dict[str, str] | None = None) -> None:
        pass

    def record_histogram(self, name: str, value: float) -> None:
        pass


class Handler(CoordinationEventHandler):
    async def handle_coordination_event(self, event: dict[str, Any]) -> None:
        await super().handle_coordination_event(event)

    async def _handle_deadlock_detected(self, event: dict[str, Any]) -> None:
        await super()._handle_deadlock_detected(event)


class Service(CoordinationService):
    def __init__(
        self,
        stores: dict[str, IStorageStore],
        consensus_service: IConsensusService,
        lock_manager: IDistributedLockManager,
        event_bus: IEventBus,
        metrics_collector: IMetricsCollector,
    ) -> None:
        super().__init__(stores, consensus_service, lock_manager, event_bus, metrics_collector)
        self.config = {"tenant": "acme"}  # wrong

    async def coordinate_transaction(self, request: CoordinationRequest) -> CoordinationResult:
        lock = await self.lock_manager.acquire_lock("ann", LockType.EXCLUSIVE, "me")
        await self.event_bus.publish_event({"type": "LOCKED"})
        await self.consensus.get_consensus_status(request.coordination_id)
        await self.lock_manager.release_lock(lock.lock_id, "me")
        await self.lock_manager.release_lock(7, "me")  # wrong
        return await super().coordinate_transaction(request)


@dataclass(kw_only=True)
class TenantRequest(CoordinationRequest):
    tenant: str


@dataclass
class TenantResult(CoordinationResult):
    tenant: str  # wrong
