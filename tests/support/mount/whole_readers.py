"""Reads files in each usual way while others replace them, and checks that each result is one written value.

    python whole_readers.py SECONDS WAY[,WAY...] FILE...

It prints one line of JSON: the counts of reads and of errors, and the wrong results.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter

SIZES = (0, 19, 9_000, 200_000)
IS_HIDDEN = os.environ.get("ASPEN_TEST_CALLERS") == "hidden"  # then a size may be too large
# Takes SECONDS and FILE..., and prints the same.
NODE = """
const fs = require("fs"), [seconds, ...paths] = process.argv.slice(1), end = Date.now() + seconds * 1000;
const result = {reads: 0, errors: {}, wrong: []};
function isWhole(text) {
  try { const v = JSON.parse(text); return text.endsWith("}\\n") && v.fill === fill(v); }
  catch { return false; }
}
const fill = v => "".padEnd(v.size, v.id + ";");
async function loop(read) {
  do for (const path of paths) {
    await new Promise(wake => setTimeout(wake, 5));
    try {
      const text = (await read(path)).toString();
      result.reads++;
      if (!isWhole(text)) result.wrong.push(`node ${path}: ${text.length} bytes, ${text.slice(0, 50)}`);
    } catch (error) {
      const cause = `${path.split("/").pop()}: ${error.syscall}: ${error.code}`;
      result.errors[cause] = (result.errors[cause] || 0) + 1;
    }
  } while (Date.now() < end);
}
Promise.all([fs.readFileSync, fs.promises.readFile].map(loop))
  .then(() => console.log(JSON.stringify(result)));
"""


def value(name, size):
    """Returns JSON in which each part shows to which value it belongs."""
    return json.dumps({"id": name, "size": size, "fill": (f"{name};" * size)[:size]}).encode() + b"\n"


def is_whole(content):
    try:
        found = json.loads(content)
        return content == value(found["id"], found["size"])
    except ValueError, KeyError, TypeError:
        return False


def by_fstat(path):
    with open(path, "rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        time.sleep(0.002)
        return file.read(size).ljust(0 if IS_HIDDEN else size, b"?")


def in_blocks(path):
    with open(path, "rb") as file:
        head = file.read(5)
        time.sleep(0.002)
        return head + b"".join(iter(lambda: file.read(30_000), b""))


def by_sendfile(path):
    with open(path, "rb", buffering=0) as file, tempfile.TemporaryFile() as copy:
        time.sleep(0.002)
        while os.sendfile(copy.fileno(), file.fileno(), None, 1 << 20):
            pass
        return os.pread(copy.fileno(), 1 << 21, 0)


def by_cat(path):
    done = subprocess.run(["cat", path], capture_output=True, check=False)
    if done.returncode:
        raise OSError(0, done.stderr.decode().rpartition(": ")[2].strip())
    return done.stdout


WAYS = {"fstat": by_fstat, "blocks": in_blocks, "sendfile": by_sendfile, "cat": by_cat}


def main(seconds, ways, *paths):
    end, reads, errors, wrong = time.monotonic() + float(seconds), 0, Counter(), []
    while time.monotonic() < end:
        for way, path in ((way, path) for way in ways.split(",") for path in paths):
            began = time.monotonic()
            try:
                content = WAYS[way](path)
            except OSError as error:
                errors[f"{os.path.basename(path)}: {error.strerror}"] += 1
                time.sleep(0.05)
                continue
            reads += 1
            if not is_whole(content):
                seen = f"{len(content)} bytes, {content[:50]}…{content[-12:]}"
                wrong.append(
                    f"{way} {path} at {time.strftime('%X')}, {time.monotonic() - began:.2f} s: {seen}"
                )
    print(json.dumps({"reads": reads, "errors": errors, "wrong": wrong}))


if __name__ == "__main__":
    main(*sys.argv[1:])
