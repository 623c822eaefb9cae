"""Usage: samples.py OLD [FIELD...]. Fails unless the JSON on standard input has all that the file OLD has, except for the fields."""
import json
import sys

ignored = set(sys.argv[2:])


def values(text):
    decoder, text = json.JSONDecoder(), text.strip()
    while text:
        value, end = decoder.raw_decode(text)
        text = text[end:].lstrip()
        yield value


def contains(new, old):
    if isinstance(old, dict):
        return isinstance(new, dict) and all(contains(new.get(key), value) for key, value in old.items() if key not in ignored)
    if isinstance(old, list):
        return isinstance(new, list) and all(any(contains(candidate, item) for candidate in new) for item in old)
    return new == old


new, old = list(values(sys.stdin.read())), list(values(open(sys.argv[1]).read()))
assert old and all(old), f"{sys.argv[1]} is empty"
for value in old:
    assert contains(new, [value]), f"{value} is missing from {new}"
