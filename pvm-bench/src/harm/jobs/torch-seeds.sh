#!/bin/bash
# Job: PyTorch, three independent trainings that save checkpoints
# Needs: ~/torch/bin/python
set -euo pipefail
export SIZE=$((1000 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >seed.py <<'END'
import os, sys
import torch

torch.manual_seed(int(sys.argv[1]))
net = torch.nn.Sequential(torch.nn.Linear(128, 256), torch.nn.ReLU(), torch.nn.Linear(256, 1))
optimiser = torch.optim.Adam(net.parameters())
for step in range(int(os.environ['SIZE'])):
    inputs = torch.randn(256, 128)
    optimiser.zero_grad()
    (net(inputs) - inputs[:, :1].sin()).square().mean().backward()
    optimiser.step()
    if step % 100 == 0:
        torch.save(net.state_dict(), f'net{sys.argv[1]}.pt')
print('%.4f' % torch.load(f'net{sys.argv[1]}.pt')['0.weight'].sum())
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    ~/torch/bin/python seed.py $i >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
