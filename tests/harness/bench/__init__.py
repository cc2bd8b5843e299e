"""Load generators and reporting for the benchmarks."""
