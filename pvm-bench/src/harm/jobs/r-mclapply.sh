#!/bin/bash
# Job: R, a bootstrap by parallel::mclapply(mc.cores = 3)
# Needs: Rscript
set -euo pipefail
export SIZE=$((520 * ${N:-100} / 100))

if [ ! -e prepared ]; then
cat >forked.R <<'END'
boot <- function(seed, rounds) {
    set.seed(seed)
    x <- rnorm(500); y <- x + rnorm(500)
    mean(replicate(rounds, { i <- sample(500, replace = TRUE); coef(lm(y[i] ~ x[i]))[2] }))
}
rounds <- as.integer(Sys.getenv("SIZE"))
print(unlist(parallel::mclapply(1:9, boot, rounds, mc.cores = 3)), digits = 10)
END
touch prepared
fi
[ "${1:-}" != prepare ] || exit 0

Rscript forked.R | md5sum
