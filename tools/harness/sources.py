"""The types of the tools' arguments that name other code than this checkout's."""

import argparse
from pathlib import Path

from tests.support import history


def release_name(text: str) -> str:
    """Returns the name of a release that can be built here."""
    if text not in history.COMMITS:
        raise argparse.ArgumentTypeError(f"{text} is none of the releases {', '.join(history.COMMITS)}")
    if not history.is_complete():
        raise argparse.ArgumentTypeError(f"a release is built from git's history: {history.REMEDY}")
    return text


def add_release_option(parser: argparse.ArgumentParser) -> None:
    """Adds `--release` to a stress run, whose own calls only the previous release's daemon understands."""
    parser.add_argument(
        "--release", type=release_name, choices=[history.PREVIOUS], help="run this release, not the checkout"
    )


def release_or_checkout(text: str) -> Path:
    """Returns the directory with the code of a release, such as 0.6.0, a commit, or another checkout."""
    if Path(text).is_dir():
        return Path(text)
    if text not in history.COMMITS and (commit := history.find_commit(text)):
        return history.built(commit)
    return history.built(release_name(text))
