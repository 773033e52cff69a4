//! The order in which `prepare` changes a host. Consul keeps serving after each step, and the command can be repeated from there.

use crate::migration::{
    effect_traits::{
        ClusterEffects,
        Effect::{Set, Systemd},
        HostEffects, Marker, SetupEffects, SetupStep, UnitAction,
    },
    record::HostReport,
};

pub(crate) async fn prepare(
    setup: &mut impl SetupEffects,
    host: &mut impl HostEffects,
    cluster: &impl ClusterEffects,
    report: &HostReport,
) -> anyhow::Result<()> {
    if !setup.is_installation_recorded() {
        setup.run_step(SetupStep::WriteFiles).await?;
        // The side ports have to be in force before Konsul's configuration names those of Consul.
        for effect in [Set(Marker::ConsulObeysBlock), Set(Marker::KonsulOnSidePorts), Systemd(UnitAction::DaemonReload)]
        {
            host.apply(effect).await?;
        }
        setup.run_step(SetupStep::WriteConfiguration).await?;
        for action in [UnitAction::DaemonReload, UnitAction::StopKonsul, UnitAction::EnableKonsul] {
            host.apply(Systemd(action)).await?;
        }
        setup.run_step(SetupStep::RecordInstallation).await?;
    }
    setup.run_step(SetupStep::FormOrJoinCluster).await?;
    setup.run_step(SetupStep::BeginMigration).await?;
    host.apply(Systemd(UnitAction::StopMigration)).await?;
    // So the host counts as prepared as soon as the command returns.
    cluster.write_report(report).await?;
    host.apply(Systemd(UnitAction::EnableMigration)).await
}
