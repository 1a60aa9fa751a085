"""Three ZooKeeper servers that reach each other through proxies, so that one can be cut off."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import permutations
from threading import Thread

from faulty.torture_wire import Wire
from servers.server_places import free_ports
from servers.zookeeper_server import ZooKeeperServer

_NUMBERS = range(3)


class ZooKeeperEnsemble(ExitStack):
    """The servers, which are running when this object exists."""

    def __init__(self) -> None:
        """Start the proxies and the servers."""
        super().__init__()
        self.servers = [ZooKeeperServer() for _ in _NUMBERS]
        ports = [free_ports(2) for _ in _NUMBERS]
        self._wires = {
            (source, target): [self.enter_context(Wire(port)) for port in ports[target]]
            for source, target in permutations(_NUMBERS, 2)
        }
        for number, server in enumerate(self.servers):
            self.callback(server.close)
            (server.folder / "data" / "myid").write_text(str(number + 1))
            with (server.folder / "zoo.cfg").open("a") as config:
                for other in _NUMBERS:
                    wires = self._wires.get((number, other), ())
                    quorum, election = [it.port for it in wires] or ports[number]
                    config.write(f"server.{other + 1}=127.0.0.1:{quorum}:{election}\n")
        # None of them responds before a majority is running.
        threads = [Thread(target=server.start) for server in self.servers]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def wires_of(self, number: int) -> list[Wire]:
        """The connections between a server and the other two."""
        return [wire for pair, wires in self._wires.items() if number in pair for wire in wires]
