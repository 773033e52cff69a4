//! The log on a simulated disk: power cuts, lost and torn writes, failed flushes and full disks, all made of a seed.

mod crashes;
mod damage;
mod disk;
mod disk_full;
mod mutants;
mod readers;
mod thin_volume;
mod workload;
mod write_cost;
