//! Simulates clusters with one seed after another, until an invariant is violated.

use clap::Parser;
use konsul_sim::{FaultScenario, Mutant, Options, run};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Simulates clusters of Konsul, a seed each; ends with 1 when something that must hold did not.
#[derive(Parser)]
#[command(version, after_help = "A run with one seed is the same every time: konsul-sim --seed 4711 --count 1 --show")]
struct Args {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many seeds
    #[arg(long, default_value_t = 1000)]
    count: u64,
    /// Simulated seconds in which things go wrong
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Faults to inject
    #[arg(long, value_enum, default_value_t = FaultScenario::All)]
    faults: FaultScenario,
    /// Defect to insert on purpose
    #[arg(long, value_enum, default_value_t = Mutant::None)]
    mutant: Mutant,
    /// Print the last events of every run
    #[arg(long)]
    show: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let options =
        Options { fault_duration: Duration::from_secs(args.seconds), faults: args.faults, mutant: args.mutant };
    let began = Instant::now();
    let (mut writes, mut reads, mut locks, mut leaders) = (0, 0, 0, 0);
    for seed in args.seed..args.seed.saturating_add(args.count) {
        let report = match run(seed, options) {
            Ok(report) => report,
            Err(error) => {
                eprintln!("konsul-sim: seed {seed}: {error}");
                return ExitCode::from(2);
            }
        };
        writes += report.acked_writes;
        reads += report.reads;
        locks += report.acquired_locks;
        leaders += report.terms_with_leader;
        if args.show || report.violation.is_some() {
            report.last_events.iter().for_each(|line| println!("{line}"));
        }
        if let Some(violation) = report.violation {
            println!(
                "seed {seed}: {} after {:?}: {}",
                violation.invariant, violation.time_since_start, violation.description
            );
            println!("again: konsul-sim --seed {seed} --count 1 --seconds {} --show", args.seconds);
            return ExitCode::FAILURE;
        }
    }
    println!(
        "{} runs of {} s each in {:.1} s: {writes} writes, {reads} reads, {locks} locks, {leaders} leaders; all that must hold held",
        args.count,
        args.seconds,
        began.elapsed().as_secs_f64()
    );
    ExitCode::SUCCESS
}
