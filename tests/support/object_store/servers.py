"""Real object stores on loopback: SeaweedFS and `rclone serve s3`, which tools/test installs."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from abc import ABC, abstractmethod
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, Self

from botocore.exceptions import BotoCoreError, ClientError

from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.chunks.bucket.session import make_client
from tests.support.machine import leave_out_for
from tests.support.object_store.isolation import isolate_from_aws
from tests.support.waiting import wait_for

BUCKET: Final = "chunks"
ACCESS_KEY, SECRET_KEY = "access-key-of-the-tests", "secret-key-of-the-tests"
LOGIN: Final = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}
_START_S: Final = 120.0


def program(name: str) -> str:
    found = shutil.which(name, path=f"{sys.prefix}/servers/bin:{sys.prefix}/bin")
    return found or leave_out_for(f"the object store {name}")


def _held_port(host: str) -> socket.socket:
    """Keeps a port from other tests, also while the server is stopped. The server can still listen on it."""
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind((host, 0))
    return holder


class Server(ABC):
    """A store with the bucket BUCKET, running inside a `with` block. It keeps its data across `stop`."""

    def __init__(self, host: str = "127.0.0.1") -> None:
        self._host = host
        self.directory = Path(tempfile.mkdtemp(prefix="aspen-s3-"))
        self._holders = [_held_port(host) for _ in range(8)]
        self._ports = [holder.getsockname()[1] for holder in self._holders]
        self.port: int = self._ports[0]
        self.endpoint = f"http://{host}:{self.port}"
        self.environment = {**LOGIN, "AWS_ENDPOINT_URL": self.endpoint, "AWS_EC2_METADATA_DISABLED": "true"}
        self._process: subprocess.Popen[bytes] | None = None

    @abstractmethod
    def _command(self) -> list[str]: ...

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        for holder in self._holders:
            holder.close()
        shutil.rmtree(self.directory)

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def address(self, prefix: str) -> BucketAddress:
        return BucketAddress(BUCKET, prefix, self.endpoint)

    def bucket(self, prefix: str) -> closing[S3Bucket]:
        return closing(S3Bucket(self.address(prefix), lambda: LOGIN))

    def start(self) -> None:
        """Returns when the store accepts an object."""
        log = self.directory / "log"
        with log.open("ab") as output:
            process = self._process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *self._command()],
                cwd=self.directory,
                env={"PATH": os.environ["PATH"], "HOME": str(self.directory), "TMPDIR": str(self.directory)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

        def accepts() -> bool:
            assert process.poll() is None, log.read_text()
            with suppress(BotoCoreError, ClientError):
                with suppress(ClientError):  # it exists already
                    client.s3.create_bucket(Bucket=BUCKET)
                client.s3.put_object(Bucket=BUCKET, Key="ready", Body=bytes(4096))
                return True
            return False

        with closing(make_client(self.address(""), LOGIN, 10)) as client:
            assert wait_for(accepts, _START_S), log.read_text()

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()


class SeaweedFS(Server):
    def stop(self) -> None:
        super().stop()
        for port in self._ports:  # no option moves these sockets
            for path in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                path.unlink()

    def _command(self) -> list[str]:
        keys = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        users = {"identities": [{"name": "tests", "credentials": keys, "actions": ["Admin"]}]}
        (self.directory / "s3.json").write_text(json.dumps(users))
        # By default it adds seven volumes at a time, which takes longer.
        (self.directory / "master.toml").write_text("[master.volume_growth]\ncopy_1 = 1\n")
        weed = program("weed")
        usage = subprocess.run([weed, "server", "-h"], capture_output=True, text=True, check=False).stderr
        ports = [f"{part}.port{end}" for part in ("s3", "master", "volume", "filer") for end in ("", ".grpc")]
        return [
            weed,
            "-logtostderr=true",
            "server",
            "-dir=.",
            f"-ip={self._host}",
            f"-ip.bind={self._host}",
            "-master.telemetry=false",
            "-master.peers=none",
            "-master.volumeSizeLimitMB=1024",
            "-volume.max=100",
            "-volume.minFreeSpace=0",
            "-s3",
            "-s3.config=s3.json",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
            *(f"-{name}={port}" for name, port in zip(ports, self._ports, strict=True)),
            # Catalogs on fixed ports, which only some versions have.
            *(f"{flag}=0" for flag in ("-s3.port.iceberg", "-s3.port.lance") if flag in usage),
        ]


class Rclone(Server):
    def _command(self) -> list[str]:
        (self.directory / "data").mkdir(exist_ok=True)
        return [
            program("rclone"),
            "serve",
            "s3",
            "data",
            f"--addr={self._host}:{self.port}",
            f"--auth-key={ACCESS_KEY},{SECRET_KEY}",
        ]


if __name__ == "__main__":  # tools/object_store
    isolate_from_aws()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), SeaweedFS() as running:
        print("export", *(f"{name}={value}" for name, value in running.environment.items()), flush=True)
        signal.pause()
