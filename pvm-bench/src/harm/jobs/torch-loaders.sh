#!/bin/bash
# Job: PyTorch, three trainings at once, each with DataLoader(num_workers=3), started by forkserver
# Needs: ~/torch/bin/python
# Workers: 9
set -euo pipefail
export SIZE=$((240 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >train.py <<'END'
import os
import torch

def walk(seed, steps=int(os.environ['SIZE']) * 1000):
    x = seed
    for _ in range(steps):
        x = (x * 1103515245 + 12345) % 2147483648
    return x

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 120

    def __getitem__(self, index):
        return torch.rand(64, generator=torch.Generator().manual_seed(walk(index))), index % 2

if __name__ == '__main__':
    torch.manual_seed(1)
    net = torch.nn.Linear(64, 2)
    for epoch in range(2):
        for inputs, labels in torch.utils.data.DataLoader(Samples(), batch_size=8, num_workers=3):
            loss = torch.nn.functional.cross_entropy(net(inputs), labels)
            net.zero_grad()
            loss.backward()
            for weights in net.parameters():
                weights.data -= 0.1 * weights.grad
            print('%.5f' % loss.item())
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

pids=()
for i in 1 2 3; do
    ~/torch/bin/python train.py >out$i &
    pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
cat out1 out2 out3 | md5sum
