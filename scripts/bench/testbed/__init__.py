"""Three hosts with a shared disk and a private network, on which `scripts/bench/peers` measures a filesystem."""
