-- The settings of the server and the rights of the role, for the sync with a slot ($1).
select current_setting('server_version_num')::int / 10000 as version, quote_ident(rolname) as role,
    current_setting('wal_level') = 'logical' as is_logical, pg_is_in_recovery() as is_standby,
    rolreplication or rolsuper or coalesce(pg_has_role(to_regrole('rds_replication')::oid, 'member'), false) as may_replicate,
    slots_max, (select count(*) from pg_replication_slots where slot_name <> $1) < slots_max as has_free_slot,
    coalesce(current_setting('max_slot_wal_keep_size', true), '-1') <> '-1' as has_wal_limit,
    current_setting('synchronous_standby_names') as standby_names,
    array(select slot_name from pg_replication_slots where slot_name ~ '^flotilla_' and slot_name <> $1 and not active) as unused_slots
from pg_roles, cast(current_setting('max_replication_slots') as int) slots_max where rolname = current_user
