#!/bin/bash
# Job: make -j 3 of a C++ project whose files take about a second each
# Needs: make g++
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
printf 'CXXFLAGS = -O2\nprogram: $(patsubst %%.cpp,%%.o,$(wildcard *.cpp))\n\t$(CXX) -o $@ $^\n' >Makefile
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

make -j 3 >log
{ ./program; cat ./*.o; } | md5sum
