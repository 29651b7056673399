"""Runs a cluster under load and faults, judges the history, and writes a report. Start it with `run`."""

import argparse
import functools
import itertools
import os
import random
import shutil
import signal
import sys
import threading
import time
from pathlib import Path

import checker
import history
import report
import rolling_upgrade
from harness.archive import archive_status
from harness.cluster import DATACENTERS, ROOT
from faults import DAMAGING, ROUNDS_PER_CYCLE, Faults, plan
from group_workload import GroupWorkload
from kafka_workload import TOPIC as KAFKA_TOPIC
from kafka_workload import KafkaWorkload
from machines import JOURNAL_SETTINGS, SETTINGS, STATEFUL, CommandError, Machines
from supervisor import Supervisor
from transaction_workload import TransactionWorkload
from workload import Workload, abort_on_thread_error, connect, spawn

RECOVERY_SECONDS = 180
# Only longer runs have groups whose server assigns, because a lost member can delay a recovery by its session of 45 s.
SHORT_RUN_MINUTES = 2


class Run:
    def __init__(self, machines, seed):
        self.machines, self.recorder, self.seed = machines, machines.recorder, seed
        self.supervisor, self.finished = Supervisor(machines), threading.Event()
        self.faults, self.workload = Faults(machines, self.supervisor), Workload(machines.recorder, connect(machines), seed)
        self.kafka = KafkaWorkload(machines, self.workload)
        self.transactions = self.groups = None

    def start_transactions(self):
        self.transactions = TransactionWorkload(self.kafka)
        self.transactions.start()

    def execute(self, disturb):
        """Runs the clients during `disturb`, which returns whether the cluster has recovered."""
        supervising = spawn(self.supervise)
        self.workload.start()
        self.kafka.start()
        recovered = disturb()
        self.workload.stop("producers")
        if recovered:
            self.recover(await_copy=True)
        patience = RECOVERY_SECONDS if recovered else 10
        if self.groups:
            self.groups.finish(patience)
        self.workload.stop("consumers")
        self.log("reading every topic in every datacenter")
        readers = itertools.product([self.workload.read_everything, self.kafka.read_everything], DATACENTERS)
        for thread in [spawn(functools.partial(read, name, patience)) for read, name in readers]:
            thread.join()
        if self.transactions:
            self.transactions.finish(patience)
        self.finished.set()
        supervising.join()
        self.supervisor.record_errors()

    def inject_rounds(self, minutes):
        self.start_transactions()
        if minutes > SHORT_RUN_MINUTES:
            self.groups = GroupWorkload(self.kafka)
            self.groups.start()
        deadline = time.monotonic() + minutes * 60
        for number, (target, faults) in enumerate(plan(self.seed), 1):
            # Copying a large store takes minutes. Faults continue meanwhile, except those that could destroy its source.
            if self.supervisor.unfinished_copy():
                faults = [fault for fault in faults if fault.kind not in DAMAGING]
            self.inject(target, faults)
            recovered = self.recover(await_copy=number < ROUNDS_PER_CYCLE)
            if not recovered or (time.monotonic() >= deadline and number >= ROUNDS_PER_CYCLE):
                return recovered

    def log(self, text):
        print(f"{self.recorder.now():7.1f} s  {text}")

    def supervise(self):
        while not self.finished.wait(0.25):
            self.supervisor.tick()

    def inject(self, target, faults):
        """Runs one round of faults."""
        self.faults.target, origin, active = target, time.monotonic(), {}
        for offset, index in sorted((offset, index) for index, one in enumerate(faults) for offset in (one.start, one.end)):
            time.sleep(max(0, origin + offset - time.monotonic()))
            kind = faults[index].kind
            with self.machines.lock:
                if index not in active:
                    start, steps = self.recorder.now(), getattr(self.faults, kind)(faults[index].rng)
                    active[index] = steps, start, next(steps)
                    self.log(f"{kind} for {faults[index].end - offset:.0f} s: {active[index][-1]}")
                else:
                    steps, start, description = active[index]
                    next(steps, None)
                    self.recorder.record("fault", kind=kind, start=start, description=description)

    def recover(self, await_copy):
        """Waits until everything works again. Returns False if that takes too long."""
        start, markers = self.recorder.now(), {}
        next_log = start + 10
        with self.machines.lock:
            self.faults.undo_unnoticed_damage()
        while True:
            missing = self.workload.unfinished(start, markers) or self.supervisor.unfinished()
            deadline = start + RECOVERY_SECONDS
            if await_copy and not missing:
                missing = self.supervisor.unfinished_copy()
                deadline = max(start, self.supervisor.copy_progressed_at) + RECOVERY_SECONDS
            if not missing or self.recorder.now() > deadline:
                break
            if self.recorder.now() > next_log:
                self.log(f"waiting: {missing}")
                next_log = self.recorder.now() + 10
            time.sleep(0.5)
        if not missing:
            self.machines.in_repair = set()
        self.recorder.record("recovery", start=start, missing=missing)
        self.log(f"no recovery: {missing}" if missing else f"recovered in {self.recorder.now() - start:.1f} s")
        return not missing


def main():
    parser = argparse.ArgumentParser(prog="tests/e2e/chaos/run", description=__doc__)
    parser.add_argument("--minutes", type=float, default=2, help="duration; a run always includes every kind of fault once")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="selects the faults; default: random")
    parser.add_argument("--output", type=Path, help="a new directory for the report; default: in target/chaos")
    parser.add_argument("--upgrade-from", type=os.path.realpath, metavar="BINARY", help="upgrade and roll back, instead of the faults")
    arguments = parser.parse_args()
    old = arguments.upgrade_from
    output = (arguments.output or ROOT / f"target/chaos/{time.strftime('%Y%m%d-%H%M%S')}-seed-{arguments.seed}").resolve()
    # A run that tests/e2e/chaos/run repeats keeps the results of the first attempt.
    output = output / "repeated" if (output / "nodes").exists() and not (output / "report.md").exists() else output
    (output / "nodes").mkdir(parents=True)
    purpose = f"upgrade from {old}" if old else f"{arguments.minutes:g} minutes"
    print(f"Seed {arguments.seed}, {purpose}, writing to {output}")

    try:
        machines = Machines(output / "nodes", history.Recorder(output / "history.jsonl"))
    except CommandError as error:
        print(f"The chaos test needs XFS, loop devices, veth and nftables in the kernel: {error}", file=sys.stderr)
        return 2
    with machines:
        machines.binary, machines.archives = old or machines.binary, not old
        # With two Raft groups of each kind, a transaction has several participants.
        machines.launch(settings=SETTINGS + (rolling_upgrade.SETTINGS if old else JOURNAL_SETTINGS), secure=True, kafka=True, groups=2)
        if machines.archives:
            machines.start_archiving()
        run = Run(machines, arguments.seed)
        if machines.archives:
            machines.archive_topics([*run.workload.topics, KAFKA_TOPIC])
        run.execute(rolling_upgrade.RollingUpgrade(run, old).execute if old else lambda: run.inject_rounds(arguments.minutes))
        if machines.archives:
            archived = archive_status(machines)
            run.log(f"{archived['objects']} objects with {archived['archivedBytes']} bytes are archived")
            assert int(archived["objects"]) > 0, "nothing was archived"

    recorded = checker.History(history.load(output / "history.jsonl"))
    violations = checker.check(recorded)
    print(report.write(output, arguments.seed, recorded, violations))
    if violations:
        for node in STATEFUL:
            shutil.copytree(machines.data(node), output / "data" / node)
    print(f"{'FAILED' if violations else 'Passed'}. The report is {output}/report.md")
    return 1 if violations else 0


if __name__ == "__main__":
    threading.excepthook = abort_on_thread_error
    # The first process of a PID namespace ignores signals that have no handler.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: os._exit(128 + number))
    sys.exit(main())
