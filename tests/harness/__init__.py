"""The test harness: process clusters, the simulator, history checkers, fakes and benchmark loads."""
