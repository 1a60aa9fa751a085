"""`HttpStore` reuses its connections, and their reuse never repeats a request."""

import socket
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from servers.server_places import free_port
from unanimity._stores import http_connections
from unanimity._stores.http_connections import Connections
from unanimity.http_store import HttpStore


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.server.sockets.append(self.connection)
        if self.path == "/lost":
            self.close_connection = True
            return
        body = b'{"status": "SUCCESS"}'
        self.send_response_only(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(http_connections, "IDLE_SECONDS_MAX", 300)
    with ThreadingHTTPServer(("127.0.0.1", free_port()), Handler) as server:
        server.sockets = []
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(("idle_seconds", "connections"), [(300, 1), (-1, 20)])
async def test_requests_share_a_recently_used_connection(
    server, monkeypatch, idle_seconds, connections
):
    monkeypatch.setattr(http_connections, "IDLE_SECONDS_MAX", idle_seconds)
    store = HttpStore(f"http://127.0.0.1:{server.server_port}")
    for number in range(20):
        assert await store.commit_transaction(str(number))
    await store.close()
    assert (len(server.sockets), len(set(server.sockets))) == (20, connections)


def test_a_closed_connection_is_replaced_and_a_lost_response_is_an_error(server):
    connections = Connections("127.0.0.1", server.server_port, None)
    assert connections.post("/", b"", {}, 30).status == 200
    server.sockets[0].shutdown(socket.SHUT_RDWR)
    assert connections.post("/", b"", {}, 30).status == 200
    with pytest.raises(ConnectionError):
        connections.post("/lost", b"", {}, 30)
    assert (len(server.sockets), len(set(server.sockets))) == (3, 2)


@pytest.mark.skipif(not hasattr(socket, "TCP_QUICKACK"), reason="platform: needs Linux")
def test_a_reused_connection_does_not_delay_its_acknowledgements(server, monkeypatch):
    is_prompt = []
    getresponse = HTTPConnection.getresponse

    def observed(connection):
        is_prompt.append(connection.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK))
        return getresponse(connection)

    monkeypatch.setattr(HTTPConnection, "getresponse", observed)
    connections = Connections("127.0.0.1", server.server_port, None)
    for _ in range(20):
        assert connections.post("/", b"{}", {}, 30).status == 200
    assert len(set(server.sockets)) == 1
    assert all(is_prompt)
