#!/bin/bash
# Job: cargo build --release -j 3 of a workspace with six crates; the toolchain is in the home folder
# Needs: ~/rust/bin/cargo cc
set -euo pipefail
export SIZE=$((3 * ${N:-100} / 100))

if [ ! -e prepared ]; then
mkdir -p src
printf '[package]\nname = "all"\nversion = "0.1.0"\nedition = "2021"\n[workspace]\n[dependencies]\n' >Cargo.toml
for i in 1 2 3 4 5 6; do
    mkdir -p part$i/src
    printf '[package]\nname = "part%s"\nversion = "0.1.0"\nedition = "2021"\n' $i >part$i/Cargo.toml
    echo "part$i = { path = \"part$i\" }" >>Cargo.toml
    for k in $(seq "$SIZE"); do
        echo "pub fn f$k(n: u32) -> usize { let mut m = std::collections::BTreeMap::new(); for i in 0..n { m.insert([i % (7 + $i); $k], i); } let mut v: Vec<_> = m.into_iter().collect(); v.sort_by_key(|e| e.1); v.len() }"
    done >part$i/src/lib.rs
done
echo 'fn main() { println!("{:?}", [part1::f1(99), part2::f1(99), part3::f1(99), part4::f1(99), part5::f1(99), part6::f1(99)]); }' >src/main.rs
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

export PATH=~/rust/bin:$PATH
cargo build --quiet --release --offline -j 3
target/release/all | md5sum
