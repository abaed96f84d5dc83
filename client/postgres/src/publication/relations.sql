-- The replica identities of a table ($1) and of its partitions, for a publication ($2).
select format('%s.%I', relnamespace::regnamespace, relname) as name, relkind as kind, relpersistence = 'p' as is_logged,
    relkind = 'r' and exists (select from pg_inherits where inhparent = c.oid) as has_children,
    relreplident = 'f' as has_full_identity,
    exists (select from pg_index where indrelid = c.oid and indisprimary and indimmediate) as has_primary_key,
    oid = $1 and exists (select from pg_partition_ancestors(c.oid) join pg_class parent on parent.oid = relid, pg_publication p
        where relid <> c.oid and pubname = $2 and (puballtables
            or exists (select from pg_publication_rel where prpubid = p.oid and prrelid = relid)
            or exists (select from pg_publication_namespace where pnpubid = p.oid and pnnspid = parent.relnamespace))) as has_published_parent,
    array(select attname from pg_attribute where attrelid = c.oid and attgenerated <> '') as generated,
    exists (select from pg_attribute where attrelid = c.oid and attgenerated = 's') as has_stored_column,
    exists (select from pg_attribute where attrelid = c.oid and attgenerated = 'v') as has_virtual_column,
    array(select attname from pg_index, generate_series(0, indnkeyatts - 1) n, pg_attribute
        where indrelid = c.oid and attrelid = c.oid and attnum = indkey[n] and indimmediate and indisvalid
            and (relreplident = 'd' and indisprimary or relreplident = 'i' and indisreplident)) as identity
from pg_class c where oid = $1 or oid in (select relid from pg_partition_tree($1)) order by oid <> $1, oid
