"""Which proxy Flower's HTTP client takes for an address, in the environment that fedsim gives it."""

import os
import subprocess

import httpx
import pytest

from fedsim.flower import guard
from fedsim.flower.programs import proxies

PROXY = "http://127.0.0.1:9"  # never connected to


@pytest.fixture
def environment(monkeypatch):
    plain = {name: each for name, each in os.environ.items() if not name.lower().endswith("_proxy")}
    monkeypatch.setattr(os, "environ", plain)
    monkeypatch.setattr("sys.argv", [])
    return plain


def direct(*hosts):
    with httpx.Client(verify=False) as client:
        return [each for each in hosts if client._transport_for_url(httpx.URL(f"http://{each}:1")) is client._transport]


@pytest.mark.parametrize("variable", ["http_proxy", "HTTP_PROXY", "all_proxy"])
@pytest.mark.parametrize("exempt", ["no_proxy", "NO_PROXY"])
def test_a_node_reaches_itself_directly_and_its_superlink_as_before(environment, variable, exempt):
    environment |= {variable: PROXY, exempt: "own.example"}
    hosts = ["127.0.0.1", "[::1]", "localhost", "192.0.2.7", "own.example", "superlink.example"]
    assert direct(*hosts) == ["own.example"]
    guard._prepare("flower-supernode", ["--superlink", "superlink.example:1", "--host", "192.0.2.7"])
    assert direct(*hosts) == hosts[:-1]


def test_the_proxy_of_the_system_stays(environment, monkeypatch):
    monkeypatch.setattr(proxies, "getproxies", lambda: {"http": PROXY})  # as on macOS, without a variable
    environment |= proxies.without_proxy()
    assert direct("127.0.0.1", "superlink.example") == ["127.0.0.1"]


@pytest.mark.parametrize("given", [{}, {"NO_PROXY": "own.example"}])
def test_the_printed_line_does_the_same_for_the_commands_of_flower(environment, given):
    command = ["sh", "-uc", f'{proxies.EXPORT}; printf %s "$no_proxy"']
    exempt = subprocess.check_output(command, env=environment | given, text=True)
    environment |= {"http_proxy": PROXY, "no_proxy": exempt}
    assert direct("127.0.0.1", "own.example", "other.example") == ["127.0.0.1", *given.values()]
