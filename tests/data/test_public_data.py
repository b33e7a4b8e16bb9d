"""``fedsim data``: where public data sets come from, and their download from a server on this machine."""

from __future__ import annotations

import gzip
import hashlib
import re
import struct
import tarfile
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import numpy as np
import pytest
from support import ROOT

from fedsim.cli.main import main
from fedsim.data.images import Cifar10
from fedsim.data.public import PUBLIC

OWN = {"image_folder", "leaf", "npz", "table"}
"""Choices of ``data`` for files of the user."""


class Server(ThreadingHTTPServer):
    """Sends the bytes in ``files``.

    Attributes:
        asked: file and first byte of each request.
        maximum: bytes after which a connection ends.
        ranges: whether parts of files are sent.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.files: dict[str, bytes] = {}
        self.asked: list[tuple[str, int]] = []
        self.maximum, self.ranges = 10**9, True

    def serve(self, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
        """Make this the server of a public data set, with the files that it has now."""
        files = {each: (len(content), hashlib.sha256(content).hexdigest()) for each, content in self.files.items()}
        address = f"http://127.0.0.1:{self.server_port}/"
        monkeypatch.setitem(PUBLIC, name, replace(PUBLIC[name], server=address, files=files))


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        name, start = self.path[1:], int(re.findall(r"\d+", self.headers["Range"])[0])
        self.server.asked.append((name, start))
        if name not in self.server.files:
            self.send_error(404)
            return
        start = start if self.server.ranges else 0
        content = self.server.files[name][start:]
        self.send_response(206 if self.server.ranges else 200)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content[: self.server.maximum])

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.chdir(tmp_path)
    server = Server()
    Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


def idx(array: np.ndarray) -> bytes:
    head = b"\0\0\x08" + bytes([array.ndim]) + struct.pack(f">{array.ndim}I", *array.shape)
    return gzip.compress(head + array.tobytes())


@pytest.fixture
def mnist(server: Server, monkeypatch: pytest.MonkeyPatch) -> Server:
    """A server that has a small MNIST."""
    for part, count in (("train", 200), ("t10k", 50)):
        images = np.random.default_rng(count).integers(0, 256, (count, 28, 28), dtype=np.uint8)
        server.files[f"{part}-images-idx3-ubyte.gz"] = idx(images)
        server.files[f"{part}-labels-idx1-ubyte.gz"] = idx((np.arange(count) % 10).astype(np.uint8))
    server.serve("mnist", monkeypatch)
    return server


def test_every_choice_of_data_says_where_it_comes_from(capsys: pytest.CaptureFixture[str]) -> None:
    choices = {path.stem for path in ROOT.glob("conf/data/*.yaml")}
    assert choices - OWN == set(PUBLIC)
    assert main(["data"]) == 0
    listed = capsys.readouterr().out
    for name, public in PUBLIC.items():
        assert f"{name} " in listed
        assert public.licence
        assert bool(public.package) + bool(public.files) + bool(public.manual) == 1
        assert all(re.fullmatch(r"[0-9a-f]{64}", sha256) for _, sha256 in public.files.values())


def test_a_data_set_is_described_with_its_checksum(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["data", "cifar10"]) == 0
    text = capsys.readouterr().out
    for words in ("https://www.cs.toronto.edu", "170,052,171 bytes, SHA-256 c4a38c50a1b", "licence: none stated"):
        assert words in text


@pytest.mark.parametrize("folder", [[], ["elsewhere"]])
def test_the_printed_commands_download_the_data_and_use_them(
    mnist: Server, folder: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["data", "mnist", "--download", *folder]) == 0
    command = re.findall(r"use it: fedsim (.*)", capsys.readouterr().out)[0]
    assert main([*command.split(), "clients=4", "cohort=2", "rounds=1", "out=run"]) == 0
    assert len(mnist.asked) == 4
    assert main(["data", "mnist", "--download", *folder]) == 0  # it is there already
    assert len(mnist.asked) == 4


@pytest.mark.parametrize("ranges", [True, False])
def test_an_interrupted_download_continues(mnist: Server, ranges: bool, capsys: pytest.CaptureFixture[str]) -> None:
    mnist.maximum, mnist.ranges = 1000, ranges
    assert main(["data", "mnist", "--download"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "train-images-idx3-ubyte.gz: ended after 1,000 of" in line
    assert not Path("data/MNIST/raw").exists()
    mnist.maximum = 10**9
    assert main(["data", "mnist", "--download"]) == 0
    assert mnist.asked[:2] == [("train-images-idx3-ubyte.gz", 0), ("train-images-idx3-ubyte.gz", 1000)]
    there = {path.name: path.read_bytes() for path in Path("data/MNIST/raw").iterdir()}
    assert there == mnist.files
    assert [path.name for path in Path("data/MNIST").iterdir()] == ["raw"]


def test_another_file_than_expected_is_deleted(mnist: Server, capsys: pytest.CaptureFixture[str]) -> None:
    right = mnist.files["t10k-labels-idx1-ubyte.gz"]
    mnist.files["t10k-labels-idx1-ubyte.gz"] = right[:-1] + b"?"
    assert main(["data", "mnist", "--download"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "t10k-labels-idx1-ubyte.gz: is another file than expected: its SHA-256 is" in line
    assert not Path("data/MNIST/raw").exists()
    mnist.files["t10k-labels-idx1-ubyte.gz"] = right
    assert main(["data", "mnist", "--download"]) == 0
    assert len(mnist.asked) == 5


def test_an_incomplete_folder_is_not_taken_for_the_data(mnist: Server, capsys: pytest.CaptureFixture[str]) -> None:
    folder = Path("data/MNIST/raw")
    folder.mkdir(parents=True)
    (folder / "train-images-idx3-ubyte").touch()
    assert main(["data", "mnist", "--download"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith(
        "raw: exists, but has no train-labels-idx1-ubyte.gz; delete this folder, and repeat the command"
    )
    (folder / "train-images-idx3-ubyte").unlink()
    assert main(["data", "mnist", "--download"]) == 0
    assert {path.name for path in folder.iterdir()} == set(mnist.files)


def test_an_archive_is_unpacked_to_where_runs_look_for_it(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = Path("packed/cifar-10-batches-bin")
    folder.mkdir(parents=True)
    for name in [*(f"data_batch_{number}.bin" for number in range(1, 6)), "test_batch.bin"]:
        (folder / name).write_bytes(np.random.default_rng(0).integers(0, 10, (4, 3073), dtype=np.uint8).tobytes())
    with tarfile.open("cifar.tar.gz", "w:gz") as archive:
        archive.add(folder, folder.name)
    server.files["cifar.tar.gz"] = Path("cifar.tar.gz").read_bytes()
    server.serve("cifar10", monkeypatch)
    assert main(["data", "cifar10", "--download"]) == 0
    assert len(Cifar10().load().train_y) == 20
    assert [path.name for path in Path("data").iterdir()] == [folder.name]


def test_what_cannot_be_downloaded_gives_one_line(mnist: Server, capsys: pytest.CaptureFixture[str]) -> None:
    def refused(*given: str) -> str:
        assert main(["data", *given]) in (1, 2)
        (line,) = capsys.readouterr().err.splitlines()
        return line

    assert refused("watch", "--download").endswith("get it by: pip install --no-deps seglearn==1.2.5")
    assert refused("mnits").startswith("fedsim: data=mnits: unknown name, did you mean 'mnist'?")
    assert "needs the name of a data set" in refused("--download")
    Path("file").write_text("")
    assert refused("mnist", "--download", "file").endswith("to file/MNIST/raw: Not a directory")
    mnist.files.clear()
    assert refused("mnist", "--download").endswith("HTTP Error 404: Not Found")
    mnist.server_close()
    mnist.shutdown()
    assert refused("mnist", "--download").endswith("Connection refused")
