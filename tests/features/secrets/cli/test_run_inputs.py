"""When the inputs of `aspen run` count as changed. Each pause between two polls runs one step of a script."""

import os

from aspenfs.features.secrets.cli.run.inputs import Inputs, Secret


def changes(tmp_path, *steps):
    """Returns the pauses up to the first change. A step maps files to texts, or to None for a removal."""
    left, pauses = iter(steps), []

    def apply(step):
        for name, text in step.items():
            if text is None:
                (tmp_path / name).unlink()
            else:
                (tmp_path / name).write_text(text)
                os.utime(tmp_path / name, (len(pauses), len(pauses)))

    def sleep(seconds):
        pauses.append(seconds)
        apply(next(left))

    (tmp_path / "tls").mkdir()
    apply({"secret": '{"A": "1"}', "cert": "1", "tls/key": "1"})
    inputs = Inputs([Secret(f"{tmp_path}/secret")], [f"{tmp_path}/cert", f"{tmp_path}/tls"], sleep)
    inputs.next(inputs.first(waits=False))
    return pauses


def test_a_certificate_and_its_key_are_one_change(tmp_path):
    assert len(changes(tmp_path, {"cert": "2"}, {"tls/key": "2"}, {})) == 3


def test_the_same_content_and_an_editors_file_are_no_change(tmp_path):
    same = {"secret": '{ "A": "1" }', "cert": "1", "tls/.key.swp": "1"}
    assert len(changes(tmp_path, same, {}, {}, {"tls/new": "1"}, {})) == 5


def test_a_file_that_never_rests_still_counts(tmp_path):
    assert len(changes(tmp_path, *({"cert": f"v{number}"} for number in range(99)))) == 10


def test_changes_wait_for_an_unusable_secret_which_is_polled_ever_less_often(tmp_path, capsys):
    nul = {"secret": '{"A": "\\u0000"}'}
    pauses = changes(tmp_path, {"secret": None, "cert": "2"}, *[{}] * 20, nul, {}, {"secret": "{}"}, {})
    assert (len(pauses), pauses[0], pauses[20], pauses[-1]) == (25, 1, 60, 1)
    assert capsys.readouterr().err.count("the program keeps running") == 2
