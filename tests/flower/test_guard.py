"""Who may ask a superlink or a supernode for what: by the sockets at both ends, by path, and by what nodes send."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import httpx
import numpy as np
import pytest
import uvicorn
from fastapi import HTTPException
from flwr.app import Array, ArrayRecord, Message, RecordDict
from flwr.app.message import remove_content_from_message
from flwr.common.constant import NOOP_FLWR_AID
from flwr.common.serde import message_to_proto
from flwr.proto.fleet_pb2 import ActivateNodeRequest, PullMessagesRequest, PushMessagesRequest, PushMessagesResponse
from flwr.proto.message_pb2 import PushObjectRequest
from flwr.proto.node_pb2 import Node
from flwr.proto.runtime_pb2 import GetNodesRequest, PullAppMessagesRequest
from flwr.supercore.constant import FLWR_IN_MEMORY_DB_NAME, NOOP_FEDERATION_ID, TaskType
from flwr.supercore.error import FlowerError
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects, get_object_tree
from flwr.supercore.retry.http_retry import make_simple_http_retry_invoker
from flwr.supercore.task_identity import TaskIdentity
from flwr.superlink.config_loader import get_federation_manager, get_objectstore_linkstate_factories
from flwr.superlink.servicer.fleet import fleet_handlers
from flwr.superlink.servicer.runtime import runtime_handlers
from support.flower_routes import routes_of

from fedsim.flower import guard, internals
from fedsim.flower.guard import SUPERLINK_PATHS, SUPERNODE_PATHS, Guard, ReplyFilter, is_same_user
from fedsim.flower.launch.local import free_ports
from fedsim.flower.messages import DeploymentConfig
from fedsim.flower.programs import reply_filter
from fedsim.flower.programs.lost_answers import RepeatedAnswers, retrying_lost_connections

OTHER_USER = 54321

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can start a process of another user")

CLIENT = """
import os, socket, sys
family, host, port, ending, user = sys.argv[1:]
if int(user):
    os.setuid(int(user))
line = socket.socket(getattr(socket, family))
line.connect((host, int(port)))
line.sendall(b"x")
if ending == "close":
    line.close()
if ending == "half":
    line.shutdown(socket.SHUT_WR)
print(flush=True)
sys.stdin.read()
"""


@contextmanager
def connected(family: str, host: str, user: int = 0, ending: str = "stay") -> Iterator[tuple]:
    """Both ends of a connection that another process has made, as a server sees them."""
    listens = "::" if family == "AF_INET6" else "127.0.0.1"
    with closing(socket.socket(getattr(socket, family))) as server:
        if family == "AF_INET6":
            server.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        server.bind((listens, 0))
        server.listen()
        command = [sys.executable, "-I", "-S", "-c", CLIENT, "AF_INET" if host == "127.0.0.1" else family]
        command += [host, str(server.getsockname()[1]), ending, str(user)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            try:
                line, there = server.accept()
                with line:
                    assert process.stdout.readline()
                    yield there[:2], line.getsockname()[:2]
            finally:
                process.stdin.close()


WAYS = {
    "IPv4": ("AF_INET", "127.0.0.1"),
    "IPv6": ("AF_INET6", "::1"),
    "IPv4 to a server for both": ("AF_INET6", "127.0.0.1"),
    "IPv4 through an IPv6 socket": ("AF_INET6", "::ffff:127.0.0.1"),
}


@pytest.fixture(params=["tables", "processes"])
def looks(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """By the tables of Linux, and as on systems without them."""
    if request.param == "processes":
        monkeypatch.setattr(guard, "SOCKET_TABLES", (Path("/proc/none"), Path("/proc/none")))
    elif not guard.SOCKET_TABLES[0].exists():
        pytest.skip("this system lists no sockets under /proc")
    return request.param


@pytest.mark.parametrize("way", WAYS)
def test_a_process_of_this_user_is_known(way: str, looks: str) -> None:
    with connected(*WAYS[way]) as (there, here):
        assert is_same_user(there, here)
        assert not is_same_user(there, (here[0], here[1] ^ 1))  # its port is in use for something else


@as_root
@pytest.mark.parametrize("way", WAYS)
def test_a_process_of_another_user_is_not(way: str, looks: str) -> None:
    with connected(*WAYS[way], user=OTHER_USER) as (there, here):
        assert not is_same_user(there, here)


@as_root
@pytest.mark.parametrize("ending", ["close", "half"])
def test_who_leaves_early_is_not_taken_for_root(ending: str) -> None:
    # Linux lists a socket that its process has closed as one of root's.
    with connected("AF_INET", "127.0.0.1", OTHER_USER, ending) as (there, here):
        assert not is_same_user(there, here)


@pytest.mark.parametrize("client", [None, ("", 0), ("testclient", 50000), ("127.0.0.1", 0), ("10.1.2.3", 5)])
def test_what_is_unknown_is_refused(client: tuple[str, int] | None, looks: str) -> None:
    assert not is_same_user(client, ("127.0.0.1", 8000))
    assert not is_same_user(("127.0.0.1", 8000), None)


SAME_PORT = """
import http.client, os, socket, struct, sys
port, own_port, user = map(int, sys.argv[1:])
line = http.client.HTTPConnection("127.0.0.1", port, source_address=("127.0.0.1", own_port))
"".encode("idna")  # the other user may be unable to import it
os.setuid(user)
line.connect()
line.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # frees the port at once
for _ in range(3):
    line.request("GET", "/v1/control/list-runs")
    answer = line.getresponse()
    print(answer.status)
    if answer.read():
        break
"""


@as_root
def test_a_connection_is_checked_once_and_another_user_with_its_ports_is_rejected(monkeypatch) -> None:
    async def app(scope: dict, receive, send) -> None:
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})

    checks = []
    monkeypatch.setattr(guard, "is_same_user", lambda *ends: checks.append(ends) or is_same_user(*ends))
    monkeypatch.setattr("flwr.supernode.main.create_app", lambda: app)
    monkeypatch.setattr(uvicorn.Config, "__init__", uvicorn.Config.__init__)
    guard._install_guard("supernode_app", guard.SUPERNODE_PATHS)
    port, own_port = free_ports(2)
    server = uvicorn.Server(uvicorn.Config(internals.supernode_app(), port=port, lifespan="off", log_config=None))
    with socket.create_server(("127.0.0.1", port)) as listener:
        thread = threading.Thread(target=server.run, args=[[listener]])
        thread.start()
        try:
            command = [sys.executable, "-I", "-S", "-c", SAME_PORT, str(port), str(own_port)]
            answers = [subprocess.check_output([*command, str(user)], text=True).split() for user in (0, OTHER_USER)]
        finally:
            server.should_exit = True
            thread.join()
    assert answers == [["204"] * 3, ["403"]]
    assert checks == [(("127.0.0.1", own_port), ("127.0.0.1", port))] * 2


# ---- paths -----------------------------------------------------------------------------------------


def asked(
    path: str, kind: str = "http", headers: tuple = (), body: tuple[bytes, ...] = (b"",), public: str = SUPERLINK_PATHS
) -> str:
    """What becomes of a stranger's request: ``passed``, or the status it is refused with."""
    sent: list[dict] = []
    parts = list(body)

    async def app(scope: dict, receive, send) -> None:
        while (message := await receive())["type"] != "http.disconnect":
            if not message["more_body"]:
                sent.append({"status": "passed"})
                return
        sent.append({"status": "cut"})

    async def receive() -> dict:
        return {"type": "http.request", "body": parts.pop(0), "more_body": bool(parts)}

    async def send(message: dict) -> None:
        sent.append(message)

    scope = {"type": kind, "path": path, "headers": headers, "client": ("10.1.2.3", 5), "server": ("10.1.2.4", 8000)}
    asyncio.run(Guard(app, public, 100)(scope, receive, send))
    return str(sent[0].get("status", sent[0].get("type", "")))


OF_NODES = (
    "register-node", "activate-node", "deactivate-node", "unregister-node", "send-node-heartbeat", "get-run", "get-fab",
    "pull-messages", "pull-object", "confirm-message-received", "push-messages", "push-object",
)  # fmt: skip


@pytest.mark.parametrize(
    ("program", "public", "expected"),
    [
        ("superlink", SUPERLINK_PATHS, {"/health", *(f"/v1/fleet/{name}" for name in OF_NODES)}),
        ("supernode", SUPERNODE_PATHS, {"/health"}),
    ],
    ids=["superlink", "supernode"],
)
def test_of_all_routes_of_flower_strangers_reach_only_those_for_nodes(program: str, public: str, expected: set) -> None:
    answers = {path: asked(path, public=public) for _, path in routes_of(program)}
    assert {path for path, answer in answers.items() if answer != "403"} == expected
    assert {answers[path] for path in expected} == {"passed"}
    assert {"/docs", "/v1/runtime/acquire-task"} < answers.keys()


@pytest.mark.parametrize(
    "path",
    [
        "/v1/control/start-run", "//v1/control/start-run", "/v1/control/start-run/", "/V1/CONTROL/start-run",
        "/v1/runtime/acquire-task", "/v1/responses", "/docs", "/openapi.json", "", "/", "*", "/healthz", "/health/",
        "/health\n", "/v1/fleet/../control/start-run", "/v1/fleet/%2e%2e/control/start-run", "/v1/fleet//x",
        "/v1/fleet/x?/v1/control", "/v1/fleet/pull-messages\n", "/v1/fleet/", "http://h/v1/fleet/x", "/v1/fleet;/x",
    ],
)  # fmt: skip
def test_strangers_reach_nothing_else(path: str) -> None:
    assert asked(path) == "403"


def test_strangers_open_no_websocket() -> None:
    assert asked("/v1/fleet/pull-messages", "websocket") == "websocket.close"


def test_a_long_request_is_refused_before_it_is_read_or_cut_off() -> None:
    path = "/v1/fleet/push-object"
    assert asked(path, headers=((b"content-length", b"101"),), body=()) == "413"
    assert asked(path, headers=((b"content-length", b"100"),), body=(b"x" * 100,)) == "passed"
    assert asked(path, body=(b"x" * 60, b"x" * 41, b"x" * 60)) == "cut"


# ---- what nodes answer -------------------------------------------------------------------------------


class Link:
    """Flower's own state of a superlink with one run and two nodes, and its handlers within our checks."""

    def __init__(self, max_bytes: int, run_config: dict | None = None) -> None:
        manager = get_federation_manager(is_simulation=False)
        self.state = get_objectstore_linkstate_factories(FLWR_IN_MEMORY_DB_NAME, manager)[1].state()
        self.run = self.state.create_run(
            None, None, None, run_config or {}, NOOP_FEDERATION_ID, None, NOOP_FLWR_AID, TaskType.SERVER_APP
        )
        (self.task,) = self.state.task_store.values()
        self.state.claim_task(self.task.task_id)
        self.state.activate_task(self.task.task_id)
        self.nodes = [self.state.create_node(NOOP_FLWR_AID, "", key, 0) for key in (b"0", b"1")]
        for node in self.nodes:
            self.state.activate_node(node, 30.0)
        self.max_bytes = max_bytes
        self.restart()
        TaskIdentity.run_id, TaskIdentity.node_id, TaskIdentity.task_id = self.run, 1, self.task.task_id

    def restart(self) -> None:
        """Start a superlink with this state, as from its database."""
        self.fleet = SimpleNamespace(**vars(fleet_handlers))
        RepeatedAnswers().install(self.fleet)
        self.runtime = SimpleNamespace(pull_messages=runtime_handlers.pull_messages)
        ReplyFilter(self.max_bytes).install(self.fleet, self.runtime)  # type: ignore[arg-type]

    def send(self, node: int) -> Message:
        """The server sends a task."""
        message = Message(RecordDict(), node, "train.work", ttl=60.0)
        message.metadata.__dict__["_message_id"] = message.object_id
        assert self.state.store_messages([message]) == [True]
        self.state.object_store.preregister(self.run, get_object_tree(message))
        return message

    def tasks_of(self, node: int) -> list[str]:
        """A node pulls its next message."""
        request = PullMessagesRequest(node=Node(node_id=node))
        answer = self.fleet.pull_messages(request=request, state=self.state, store=self.state.object_store)
        return [each.metadata.message_id for each in answer.messages_list]

    def ask(self, node: int) -> Message:
        """The server sends a task, and the node receives it."""
        message = self.send(node)
        self.state.acknowledge_messages(self.tasks_of(node))
        return message

    def begin(self, node: int, reply: Message, content: Message) -> PushMessagesResponse:
        """A node begins a reply, and announces the objects of ``content``."""
        reply.metadata.__dict__["_message_id"] = reply.object_id
        plain, tree = message_to_proto(remove_content_from_message(reply)), get_object_tree(content)
        request = PushMessagesRequest(node=Node(node_id=node), messages_list=[plain], message_object_trees=[tree])
        return self.fleet.push_messages(request=request, state=self.state)

    def answer(self, node: int, reply: Message, times: int = 1) -> Iterator[None]:
        """A node sends a reply, one object at each step, and each request ``times`` times."""
        me = Node(node_id=node)
        objects = {name: each.deflate() for name, each in get_all_nested_objects(reply).items()}
        for _ in range(times):
            response = self.begin(node, reply, reply)
        for name in response.objects_to_push:
            yield
            part = PushObjectRequest(
                node=me, run_id=self.run, object_id=name, object_content=objects[name], session_id=response.session_id
            )
            for _ in range(times):
                assert self.fleet.push_object(request=part, state=self.state).stored

    def pulled(self, *asked: Message) -> list[str]:
        """Which of these messages have been answered, as the server is told."""
        request = PullAppMessagesRequest(reply_to_message_ids={"vals": [each.metadata.message_id for each in asked]})
        found = self.runtime.pull_messages(request, self.state, self.task)
        return [each.metadata.reply_to_message_id for each in found.messages_list]


def array(count: int) -> RecordDict:
    return RecordDict({"x": ArrayRecord({"x": Array.from_numpy_ndarray(np.zeros(count))})})


def reply_to(asked: Message, node: int, count: int = 1) -> Message:
    reply = Message(array(count), reply_to=asked)
    reply.metadata.__dict__["_src_node_id"] = node
    return reply


def test_the_server_hears_of_a_reply_when_all_of_it_has_come() -> None:
    link = Link(10_000)
    slow, quick = (link.ask(node) for node in link.nodes)
    upload = link.answer(link.nodes[0], reply_to(slow, link.nodes[0]))
    next(upload)
    next(upload)
    for _ in link.answer(link.nodes[1], reply_to(quick, link.nodes[1])):
        assert link.pulled(slow, quick) == []
    assert link.pulled(slow, quick) == [quick.metadata.message_id]
    for _ in upload:
        assert link.pulled(slow) == []
    assert link.pulled(slow) == [slow.metadata.message_id]


def test_a_reply_that_is_too_large_removes_its_node() -> None:
    link = Link(10_000)
    large, honest = (link.ask(node) for node in link.nodes)
    with pytest.raises(HTTPException, match=r"413.*at most 10000 bytes"):
        list(link.answer(link.nodes[0], reply_to(large, link.nodes[0], 2000)))
    assert link.state.get_nodes(link.run) == {link.nodes[1]}
    assert link.state.get_node_id_by_public_key(b"0") is None  # so that nothing it sends is looked at any more
    list(link.answer(link.nodes[1], reply_to(honest, link.nodes[1], 1000)))
    assert link.pulled(honest) == [honest.metadata.message_id]


def test_a_reply_whose_requests_are_all_repeated_counts_once() -> None:
    link = Link(10_000)
    task = link.ask(link.nodes[0])
    list(link.answer(link.nodes[0], reply_to(task, link.nodes[0], 900), times=20))
    assert link.pulled(task) == [task.metadata.message_id]
    assert link.state.get_nodes(link.run) == set(link.nodes)


def test_a_reply_is_complete_although_another_node_sends_its_objects_before_a_repeated_beginning() -> None:
    link = Link(10_000)
    slow, quick = (link.ask(node) for node in link.nodes)
    reply = reply_to(slow, link.nodes[0])
    next(link.answer(link.nodes[0], reply))  # the answer to this beginning is lost
    list(link.answer(link.nodes[1], reply_to(quick, link.nodes[1])))  # with the same array
    list(link.answer(link.nodes[0], reply))
    assert link.pulled(slow) == [slow.metadata.message_id]


def test_an_incomplete_reply_is_deleted_when_its_task_expires_and_no_late_one_is_stored(monkeypatch) -> None:
    link = Link(10_000)
    begun, late = (link.ask(node) for node in link.nodes)
    upload = link.answer(link.nodes[0], reply_to(begun, link.nodes[0]))
    next(upload)
    next(upload)
    monkeypatch.setattr(reply_filter, "time", SimpleNamespace(time=lambda: time.time() + 61))
    with pytest.raises(HTTPException, match="403"):
        list(link.answer(link.nodes[1], reply_to(late, link.nodes[1])))
    assert link.pulled(begun, late) == []
    assert len(link.state.object_store) == 0


def test_after_a_restart_of_the_superlink_a_node_replies_to_its_one_task_and_stored_replies_arrive() -> None:
    link = Link(10_000)
    node, other = link.nodes
    old, running, answered = link.ask(node), link.ask(node), link.ask(other)
    list(link.answer(other, reply_to(answered, other)))
    link.restart()
    list(link.answer(node, reply_to(running, node)))
    with pytest.raises(HTTPException, match="403"):
        list(link.answer(node, reply_to(old, node)))
    assert set(link.pulled(old, running, answered)) == {running.metadata.message_id, answered.metadata.message_id}


def test_a_poll_for_running_tasks_does_not_read_the_database(monkeypatch) -> None:
    link = Link(10_000)
    tasks = [link.ask(node) for node in link.nodes]
    monkeypatch.setattr(link.state, "get_messages", None)
    assert link.pulled(*tasks) == []


def test_flower_hands_out_a_task_until_its_node_has_it() -> None:
    link = Link(10_000)
    node = link.nodes[0]
    name = link.send(node).metadata.message_id
    assert link.tasks_of(node) == link.tasks_of(node) == [name]
    link.state.acknowledge_messages([name])
    assert link.tasks_of(node) == []


def test_a_node_may_repeat_its_activation_but_no_second_node_uses_its_key() -> None:
    link = Link(10_000)
    node = link.state.create_node(NOOP_FLWR_AID, "", b"2", 0)
    request = ActivateNodeRequest(public_key=b"2", heartbeat_interval=30)
    assert [link.fleet.activate_node(request=request, state=link.state).node_id for _ in range(2)] == [node, node]
    pull = PullMessagesRequest(node=Node(node_id=node))
    link.fleet.pull_messages(request=pull, state=link.state, store=link.state.object_store)
    with pytest.raises(FlowerError):
        link.fleet.activate_node(request=request, state=link.state)


def test_a_node_retries_a_broken_handshake_but_not_a_wrong_certificate() -> None:
    gives_up = retrying_lost_connections(make_simple_http_retry_invoker)().should_giveup
    assert not gives_up(httpx.ConnectError("[SSL: UNEXPECTED_EOF_WHILE_READING] EOF occurred in violation of protocol"))
    assert not gives_up(httpx.ConnectTimeout("_ssl.c:989: The handshake operation timed out"))
    assert gives_up(httpx.ConnectError("[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed"))


def test_a_node_cannot_fill_the_memory_by_beginning_a_reply_again() -> None:
    link = Link(10_000)
    node = link.nodes[0]
    task = link.ask(node)
    reply = reply_to(task, node)
    list(link.answer(node, reply))
    stored = len(link.state.object_store)
    with pytest.raises(HTTPException, match=r"403.*has a reply already"):
        list(link.answer(node, reply_to(task, node, 500)))
    link.begin(node, reply, reply_to(task, node, 501))
    assert len(link.state.object_store) == stored


@pytest.mark.parametrize("forgery", ["in its name", "in the own name", "a task", "a reply to it", "a task as a reply"])
def test_a_node_neither_answers_for_another_nor_sends_it_messages(forgery: str) -> None:
    link = Link(10_000)
    node, other = link.nodes
    own_task, other_task = link.ask(node), link.ask(other)
    message = {
        "in its name": reply_to(other_task, other),
        "in the own name": reply_to(other_task, node),
        "a task": Message(array(1), other, "train.work", ttl=60.0),
        "a reply to it": reply_to(own_task, node),
        "a task as a reply": reply_to(own_task, 1),  # 1 is the id of the superlink
    }[forgery]
    if message.metadata.reply_to_message_id == own_task.metadata.message_id:
        message.metadata.dst_node_id = other
    with pytest.raises(HTTPException, match="403"):
        list(link.answer(node, message))
    assert link.tasks_of(other) == link.pulled(own_task, other_task) == []


def test_the_server_is_told_the_name_that_a_key_is_registered_under() -> None:
    link = Link(10_000)
    node = link.state.create_node(NOOP_FLWR_AID, "", b"2", 0, name="node-7")
    link.state.activate_node(node, 30.0)
    found = runtime_handlers.get_nodes(GetNodesRequest(), link.state, link.task)
    assert {each.node_id: each.name for each in found.nodes}[node] == "node-7"


def test_a_run_with_a_larger_model_has_its_own_limit() -> None:
    link = Link(2000, DeploymentConfig({}, {}, launch={"reply_bytes": 20_000}).run_config())
    first, second = link.nodes
    task = link.ask(first)
    list(link.answer(first, reply_to(task, first, 2000)))
    assert link.pulled(task) == [task.metadata.message_id]
    with pytest.raises(HTTPException, match="at most 20020 bytes"):
        list(link.answer(second, reply_to(link.ask(second), second, 3000)))
