#!/bin/bash
# Job: pytest -n 3
# Needs: ~/venv/bin/python
set -euo pipefail
export SIZE=$((1000 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >test_walk.py <<'END'
import os
import pytest

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

@pytest.mark.parametrize('seed', range(60))
def test_walk(seed, tmp_path):
    (tmp_path / 'value').write_text(str(walk(seed)))
    print('walked')
    assert 0 <= int((tmp_path / 'value').read_text()) < 2 ** 31
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

~/venv/bin/python -m pytest -q -n 3 >log
grep -o '^60 passed' log | md5sum
