//! Prometheus metrics of an agent.

use evoring_protocol::http::Monitoring;
use evoring_protocol::version::build_id;
use prometheus::core::Collector;
use prometheus::process_collector::ProcessCollector;
use prometheus::{
    Counter, CounterVec, Gauge, GaugeVec, IntCounter, IntGauge, IntGaugeVec, Opts, Registry,
    TextEncoder,
};

/// The agent's metrics, documented in `docs/metrics.md`.
#[derive(Debug, Clone)]
pub struct Metrics {
    registry: Registry,
    /// Counter of map items that succeeded on this worker.
    pub items: IntCounter,
    /// Counter of map items that failed, including those lost with an executor.
    pub items_failed: IntCounter,
    /// Counter of training ranks that finished successfully.
    pub ranks: IntCounter,
    /// Counter of training ranks that exited without a result.
    pub ranks_failed: IntCounter,
    /// Counter of executor process exits, for any reason.
    pub executor_deaths: IntCounter,
    /// Total seconds that the worker's slots have spent running map items.
    pub item_seconds: Counter,
    /// Total seconds that the worker's slots have spent running training ranks.
    pub rank_seconds: Counter,
    /// CPU seconds used by executors and their exited child processes, by slot.
    pub cpu_seconds: CounterVec,
    /// Resident memory of each slot's executor, in bytes.
    pub memory: IntGaugeVec,
    /// Utilization of each GPU, from 0 to 1.
    pub gpu_busy: GaugeVec,
    /// Memory in use on each GPU, in bytes.
    pub gpu_memory: IntGaugeVec,
    /// Expiration of the worker's certificate, in Unix seconds.
    pub certificate_expiry: Gauge,
    /// Gauge of the worker's total number of slots.
    pub slots: IntGauge,
    /// Gauge of the slots whose executor process is ready.
    pub slots_ready: IntGauge,
    /// Gauge of the slots that are running map items or a training rank.
    pub slots_busy: IntGauge,
    /// Gauge that is 1 while the worker is connected to the leader, otherwise 0.
    pub connected: IntGauge,
    /// Gauge of the worker's reports that the leader has not yet acknowledged.
    pub unacknowledged: IntGauge,
}

impl Metrics {
    /// Creates and registers all metrics.
    pub fn new() -> Result<Self, prometheus::Error> {
        let registry = Registry::new();
        registry.register(Box::new(ProcessCollector::for_self()))?;
        let counter = |name: &str, help: &str| {
            let metric = IntCounter::new(format!("evoring_worker_{name}"), help)?;
            registered(&registry, metric)
        };
        let gauge = |name: &str, help: &str| {
            let metric = IntGauge::new(format!("evoring_worker_{name}"), help)?;
            registered(&registry, metric)
        };
        let gauges = |name: &str, help: &str, label: &str| {
            let options = Opts::new(format!("evoring_worker_{name}"), help);
            registered(&registry, IntGaugeVec::new(options, &[label])?)
        };
        let seconds = |name: &str, help: &str, label: &str| {
            let options = Opts::new(format!("evoring_worker_{name}"), help);
            registered(&registry, CounterVec::new(options, &[label])?)
        };
        let busy = seconds(
            "busy_seconds_total",
            "Total busy time of all slots, by type of work",
            "work",
        )?;
        gauges(
            "build_info",
            "Constant 1, labeled with the build version",
            "version",
        )?
        .with_label_values(&[build_id()])
        .set(1);
        let gpu_busy = GaugeVec::new(
            Opts::new(
                "evoring_worker_gpu_utilization_ratio",
                "GPU utilization over the last sample period, from 0 to 1",
            ),
            &["gpu"],
        )?;
        let certificate_ends = Gauge::new(
            "evoring_worker_certificate_expiration_timestamp_seconds",
            "Expiration of this worker's certificate, in Unix time",
        )?;
        Ok(Self {
            item_seconds: busy.with_label_values(&["items"]),
            rank_seconds: busy.with_label_values(&["rank"]),
            cpu_seconds: seconds(
                "executor_cpu_seconds_total",
                "CPU time of a slot's executors and of their exited child processes",
                "slot",
            )?,
            memory: gauges(
                "executor_resident_memory_bytes",
                "Resident memory of a slot's executor, excluding child processes",
                "slot",
            )?,
            gpu_busy: registered(&registry, gpu_busy)?,
            gpu_memory: gauges("gpu_memory_used_bytes", "GPU memory in use", "gpu")?,
            certificate_expiry: registered(&registry, certificate_ends)?,
            items: counter("items_succeeded_total", "Map items that succeeded")?,
            items_failed: counter(
                "items_failed_total",
                "Map items that failed, including those lost with an executor",
            )?,
            ranks: counter("ranks_succeeded_total", "Ranks that finished successfully")?,
            ranks_failed: counter("ranks_failed_total", "Ranks that exited without a result")?,
            executor_deaths: counter(
                "executor_exits_total",
                "Executor process exits, for any reason",
            )?,
            slots: gauge("slots", "Slots of this worker")?,
            slots_ready: gauge("slots_ready", "Slots whose executor is ready")?,
            slots_busy: gauge("slots_busy", "Slots that are running map items or a rank")?,
            connected: gauge(
                "connected",
                "Whether this worker is connected to the leader (1 or 0)",
            )?,
            unacknowledged: gauge(
                "unacknowledged_reports",
                "Reports that the leader has not yet acknowledged as durable",
            )?,
            registry,
        })
    }
}

fn registered<M: Collector + Clone + 'static>(
    registry: &Registry,
    metric: M,
) -> Result<M, prometheus::Error> {
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}

impl Monitoring for Metrics {
    fn metrics(&self) -> String {
        TextEncoder::new()
            .encode_to_string(&self.registry.gather())
            .unwrap_or_else(|error| format!("# {error}\n"))
    }

    fn readiness(&self) -> Result<(), String> {
        if self.connected.get() == 1 && self.slots_ready.get() > 0 {
            Ok(())
        } else {
            Err("no session with a coordinator, or no executor is ready".to_owned())
        }
    }
}
