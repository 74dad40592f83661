"""What a member sends for the list of changes."""

import json

from aspenfs.features.access.service.audit.pages import AuditQuery, read_page


def test_the_writes_of_secrets_do_not_fill_the_pages_of_administration(tmp_path):
    common = {"time": "2030-01-01T00:00:00Z", "uid": None, "operation": "update"}
    records = [
        {"record": 1, **common, "path": "policy", "version": 0},
        {"record": 2, **common, "path": "mount", "version": 0, "details": {"type": "kv", "version": 2}},
        {"record": 3, **common, "path": "secret", "version": 1},
    ]
    lines = (json.dumps(one, separators=(",", ":")) + "\n" for one in records)
    (tmp_path / "0000000000000001.jsonl").write_text("".join(lines))
    page = read_page(tmp_path, AuditQuery(), 4, 2, only_changes=True)
    assert [json.loads(one)["path"] for one in page["records"]] == ["mount", "policy"]
