"""Fields from .env and YAML texts, judged by python-dotenv and by ruamel's loader of strings."""

import pytest
from dotenv import dotenv_values
from hypothesis import example, given
from hypothesis import strategies as st
from ruamel.yaml import YAML

from aspenfs import errors
from aspenfs.features.secrets.service.env_files import parse_env
from aspenfs.features.secrets.service.field_texts import parse_yaml, to_yaml
from aspenfs.formats import exact_json

ENV = "# note\nexport PIN=007\n\nTLS = no # why\nURL=${HOME}/a#b\nNONE=\nKEY=\"a\nb\\tc\"\nQ='it\\'s ä'"
YML = "---\npin: 007\ntls: no # why\nnone: null\nno: ''\nports: [080, 1.10]\ndb:\n  on: ~\nkey: |\n  a\n  ä\n"
TEXTS = st.text() | st.text("a0 \n\r\t#:-.'\"\\|\x85\u2028\ufeff")
VALUES = st.recursive(
    TEXTS | st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner),
    max_leaves=4,
)


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_values_stay_as_typed_with_any_line_end(tmp_path, newline):
    (tmp_path / ".env").write_text(ENV, "utf-8", newline=newline)
    assert parse_env(ENV.replace("\n", newline)) == dotenv_values(tmp_path / ".env", interpolate=False)
    assert parse_yaml(YML.rstrip().replace("\n", newline)) == YAML(typ="base").load(YML)


@pytest.mark.parametrize("line", ["hush", "B: hush", 'B="hush', "B='hush'x", "=hush", "\ufeffB=hush", "B=\0"])
def test_a_bad_line_of_an_env_file_is_named_but_not_shown(line):
    with pytest.raises(errors.InvalidArgument, match=r"^(?!.*hush).*line 3\b"):
        parse_env(f"A=1\n\n{line}\n")


@pytest.mark.parametrize(
    "line",
    [
        *(
            f"b: {value}"
            for value in ("", "#hush", "!hush x", "!hush!x", "&hush x", "*hush", "{hush}", "{{ hush }}")
        ),
        *(
            "a: hush",
            "b: hush: x",
            "\tb: hush",
            "--- {b: hush}",
            "\ufeffb: hush",
            "b=hush",
            "b:hush",
            'b: "hush',
        ),
    ],
)
def test_a_bad_line_of_yaml_is_named_but_not_shown(line):
    with pytest.raises(errors.InvalidArgument, match=r"^line 3: (?!.*hush)"):
        parse_yaml(f"a: '1'\n\n{line}\n")


@given(st.dictionaries(TEXTS, VALUES, max_size=4))
@example({"long": exact_json.loads("0.12345678901234567890123"), "pem": "a\n\n b\n", "half": "\ud800"})
def test_an_unedited_text_gives_the_same_fields(fields):
    assert exact_json.is_same(parse_yaml(to_yaml(fields), fields), fields)


def test_an_edited_value_keeps_its_type_or_else_its_spelling():
    former = {"port": 1, "pin": 1, "text": "1", "list": [1]}
    edited = parse_yaml("port: 2\npin: 007\ntext: 2\nlist: [1, true]\nnew: 2", former)
    assert edited == {"port": 2, "pin": "007", "text": "2", "list": [1, True], "new": "2"}
    with pytest.raises(errors.InvalidArgument, match="must stay JSON"):
        parse_yaml("list: [1, 2,]", former)


def test_no_part_of_a_value_is_dropped_silently():
    with pytest.raises(errors.InvalidArgument, match="double quotes"):
        parse_env(r"SHARE='\\host\dir'")
    assert parse_env(r'SHARE="\\\\host\\dir"') == {"SHARE": r"\\host\dir"}
    with pytest.raises(errors.InvalidArgument, match="comment"):
        parse_yaml("pw: ab #cd", {})
    assert parse_yaml("pw: 'ab #cd' # why\nno: a#b\n # why", {}) == {"pw": "ab #cd", "no": "a#b"}


@pytest.mark.parametrize(
    "typed", ['{"verify": false,  "tries": 3}', "[::1]", "[a, 007]", '{\n  "a": null\n}']
)
@pytest.mark.parametrize("former", [{}, {"a": "text"}])
def test_an_edited_text_in_brackets_is_stored_as_typed(typed, former):
    assert parse_yaml(f"ä: b\na: {typed}\nz: y", former) == {"ä": "b", "a": typed, "z": "y"}


@pytest.mark.parametrize(
    "typed",
    [
        '"hush\n  x"',
        "'hush\n  x'",
        "hush\n  x",
        ">\n  hush\n  x",
        "\n  hush: false",
        "\n- hush #x",
        r'"C:\app"',
        "[a] #b",
    ],
)
def test_an_edited_text_that_yaml_would_rearrange_is_refused(typed):
    with pytest.raises(errors.InvalidArgument, match=r"^line \d: (?!.*hush)"):
        parse_yaml(f"a: {typed}", {})


def test_an_edit_can_add_a_list_or_mapping_of_texts():
    edited = parse_yaml("a:\n- b\n- '1'\nc:\n  d: e\n  f: g\nh: i", {})
    assert edited == {"a": ["b", "1"], "c": {"d": "e", "f": "g"}, "h": "i"}
