"""Lets the real python-dotenv and Compose read generated .env files, and compares them with aspenfs.

It is a finding if one of them gets other variables from a file that aspenfs reads without a warning, with or
without --expand. A file that Compose refuses has no meaning there. Needs `micromamba` or --compose, but no
Docker engine.
"""

import argparse
import json
import os
import random
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

from dotenv import dotenv_values

from aspenfs import errors
from aspenfs.features.secrets.service.env_files import read_env
from tools.harness import conda

QUICK = "--files 200"
COMPOSE_VERSION = "5.5.1"
BATCH = 20  # files in one run of Compose
ENVIRONMENT = {"OUTER": "inherited"}
STARTS = ["V="] * 10 + ["export V=", " V = ", "V\t=\t", "V.w=", "V:w=", "# note\rV="]
ENDS = ["\n"] * 6 + ["\r\n", "\r", " \n", " # it's $A\n", "\t# note\n"]
PIECES = [
    *"aAn0ä =:#$${}'\"`\\\\\t\n\xa0\u3000",
    *("\r\n", r"\n", r"\\", r"\"", r"\'", r"\$", r"\0101", r"\x41", "$A", "$$"),
    *("${A}", "${A}", "${E}", "${U}", "${A:-x}", "${E:-x}", "${U:-x y}", "${U:-}", "${OUTER:-x}", "${Z:-x}"),
    *("${A-x}", "${E-x}", "${A:+x}", "${E+x}", "${A:?x}", "${U:-${A}}", "${A:-{x}}", "${U:-a:?b}"),
]

Variables = dict[str, str]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--files", type=int, default=5000, help="how many to generate")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--compose", type=Path, metavar="PROGRAM", help="default: conda-forge's")


def accepted_texts(chance: random.Random) -> Iterator[str]:
    """Yields files with one odd assignment, which aspenfs does not refuse."""
    while True:
        quote = chance.choice(["", "'", '"'])
        value = "".join(chance.choices(PIECES, k=chance.randrange(5)))
        text = f"A=one\nE=\n{chance.choice(STARTS)}{quote}{value}{quote}{chance.choice(ENDS)}Z=last\n"
        try:
            read_env(text)
        except errors.InvalidArgument:
            continue
        yield text


def by_compose(program: Path, files: list[Path]) -> dict[Path, Variables]:
    """Returns the variables of each file that Compose accepts."""
    folder = files[0].parent
    environment = ENVIRONMENT | {"HOME": str(folder), "DOCKER_HOST": f"unix://{folder}/no-engine"}
    command = [program, "--project-name=judge", "--file=-", "config", "--format=json"]
    while files:
        services = {file.stem: {"image": "none", "env_file": str(file)} for file in files}
        project = json.dumps({"services": services})
        done = subprocess.run(
            command, input=project, env=environment, cwd=folder, capture_output=True, text=True, check=False
        )
        if done.returncode == 0:
            found = json.loads(done.stdout.replace("$$", "$"))["services"]  # it prints each $ twice
            return {file: found[file.stem]["environment"] for file in files}
        others = [file for file in files if str(file) not in done.stderr]
        assert others != files, done.stderr
        files = others
    return {}


def verdict(text: str, theirs: list[Variables], *, expands: bool) -> str:
    try:
        ours = read_env(text, expands=expands, inherited=ENVIRONMENT)
    except errors.InvalidArgument:
        return "refused"
    if all(one == ours.fields for one in theirs):
        return "equal, with a warning" if ours.differences else "equal"
    if ours.differences:
        return "different, with a warning"
    print(f"FINDING with {expands=}: {text!r} gives {ours.fields}, and the others {theirs}")
    return "different in silence"


def run(arguments: argparse.Namespace) -> int:
    compose = arguments.compose or conda.installed("docker-compose", COMPOSE_VERSION)
    texts = accepted_texts(random.Random(arguments.seed))
    counts: Counter[str] = Counter()
    with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, ENVIRONMENT, clear=True):
        for _ in range(0, arguments.files, BATCH):
            batch = {Path(folder, f"f{number}.env"): next(texts) for number in range(BATCH)}
            for file, text in batch.items():
                file.write_bytes(text.encode())
            composed = by_compose(compose, list(batch))
            for file, text in batch.items():
                theirs = [dict(dotenv_values(file))]
                if file in composed:
                    theirs.append(composed[file])
                counts.update(verdict(text, theirs, expands=expands) for expands in (False, True))
    for name, count in counts.most_common():
        print(f"{count:7} {name}")
    return 1 if counts["different in silence"] else 0
