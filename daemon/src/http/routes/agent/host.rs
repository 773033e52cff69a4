//! `/v1/agent/host`: memory, processors and disk, as the kernel reports them.

use crate::http::agent_api::AgentApiContext;
use crate::http::context::ApiRequest;
use crate::http::protocol::error::{ApiError, ApiResult};
use rustix::fs::statvfs;
use serde_json::{Value, json};
use std::fs;
use std::io;

pub(super) fn show(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    let failed = |source| ApiError::TempFileIo { operation: "read about this host", dir: "/proc".to_owned(), source };
    let collected = context.host.clock.wall().as_millis().saturating_mul(1_000_000);
    let response = json!({
        "Memory": describe_memory(&read_file("/proc/meminfo").map_err(failed)?),
        "CPU": describe_processors(&read_file("/proc/cpuinfo").map_err(failed)?),
        "Host": describe_host(context).map_err(failed)?,
        "Disk": describe_data_disk(context).map_err(failed)?,
        "CollectionTime": collected,
        "Errors": null,
    });
    Ok(request.respond_json(&response))
}

fn read_file(path: &str) -> io::Result<String> {
    fs::read_to_string(path)
}

/// Converts lines such as `MemTotal:  16 kB` to bytes.
fn describe_memory(meminfo: &str) -> Value {
    let bytes = |name: &str| -> u64 {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let number = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        number.unwrap_or(0).saturating_mul(1024)
    };
    let total = bytes("MemTotal");
    let available = bytes("MemAvailable");
    let used = total.saturating_sub(available);
    json!({ "total": total, "available": available, "used": used, "free": bytes("MemFree"), "usedPercent": percent(used, total) })
}

fn percent(part: u64, whole: u64) -> f64 {
    // Per mille are exact enough, and fit into an f64 without a lossy conversion.
    let per_mille = u32::try_from(part.saturating_mul(1000) / whole.max(1)).unwrap_or(1000);
    f64::from(per_mille) / 10.0
}

fn describe_processors(cpuinfo: &str) -> Value {
    let blocks = cpuinfo.split("\n\n").filter(|block| block.contains("processor"));
    blocks.enumerate().map(|(number, block)| describe_processor(number, block)).collect()
}

fn describe_processor(number: usize, block: &str) -> Value {
    let vendor = cpuinfo_field(block, "vendor_id").unwrap_or_default();
    let model = cpuinfo_field(block, "model name").unwrap_or_default();
    json!({ "cpu": number, "vendorId": vendor, "modelName": model, "cores": 1 })
}

/// Returns the value in a line such as `vendor_id : GenuineIntel`.
fn cpuinfo_field<'b>(block: &'b str, name: &str) -> Option<&'b str> {
    let line = block.lines().find(|line| line.starts_with(name))?;
    let (_, value) = line.split_once(':')?;
    Some(value.trim())
}

fn describe_host(context: AgentApiContext<'_>) -> io::Result<Value> {
    let uptime = read_file("/proc/uptime")?;
    let uptime: u64 = uptime.split('.').next().and_then(|seconds| seconds.parse().ok()).unwrap_or(0);
    let now = context.host.clock.wall().as_millis() / 1000;
    Ok(json!({
        "hostname": read_file("/proc/sys/kernel/hostname")?.trim(),
        "uptime": uptime,
        "bootTime": now.saturating_sub(uptime),
        "os": std::env::consts::OS,
        "kernelVersion": read_file("/proc/sys/kernel/osrelease")?.trim(),
        "kernelArch": std::env::consts::ARCH,
    }))
}

/// Describes the file system that holds the data of this node.
fn describe_data_disk(context: AgentApiContext<'_>) -> io::Result<Value> {
    let path = context.host.work_dir.parent().unwrap_or(&context.host.work_dir);
    let disk = statvfs(path)?;
    let total = disk.f_blocks.saturating_mul(disk.f_frsize);
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let used = total.saturating_sub(disk.f_bfree.saturating_mul(disk.f_frsize));
    Ok(json!({ "path": path, "total": total, "free": free, "used": used, "usedPercent": percent(used, total) }))
}
