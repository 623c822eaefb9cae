#!/bin/bash
# Job: cmake --build with ninja -j 3 of a C++ project
# Needs: cmake ninja g++
set -euo pipefail
export SIZE=$((6 * ${N:-100} / 100))

if [ ! -e prepared ]; then
for i in $(seq "$SIZE"); do
cat >unit$i.cpp <<END
#include <algorithm>
#include <map>
#include <sstream>
#include <string>
#include <unordered_map>
#include <vector>
template <int K> long part(int n) {
    std::map<std::string, std::vector<std::pair<int, char[K]> *>> names;
    std::unordered_map<long, std::vector<long>> groups;
    for (int i = 0; i < n; i++) { std::ostringstream name; name << i * K; names[name.str()]; groups[i % K].push_back(i * $i); }
    for (auto &group : groups) std::sort(group.second.begin(), group.second.end(), [](long a, long b) { return a % (K + 1) < b % (K + 1); });
    return names.size() + groups.size();
}
long unit$i() { return part<$i + 1>(100) + part<$i + 50>(100); }
END
done
{ echo '#include <cstdio>'; seq -f 'long unit%g();' "$SIZE"; echo 'int main() { long sum = 0;'; seq -f 'sum += unit%g();' "$SIZE"; echo 'printf("%ld", sum); }'; } >main.cpp
cat >CMakeLists.txt <<'END'
cmake_minimum_required(VERSION 3.20)
project(units CXX)
file(GLOB sources *.cpp)
add_executable(program ${sources})
END
cmake -G Ninja -B build -DCMAKE_CXX_FLAGS=-O2 >log
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

cmake --build build -j 3 >log
{ build/program; cat build/CMakeFiles/program.dir/*.o; } | md5sum
