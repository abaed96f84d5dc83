//! Calls the method of the client for each RPC, with one function for each service.

use std::pin::pin;
use std::time::Duration;

use flotilla_client::{
    Aggregate, AliasChange, Changes, Client, CollectionChange, Error, ErrorKind, Get, Neighbors, Query,
    ReadOptions, Result, Undo,
};
use flotilla_proto::v1;
use flotilla_proto::v1::stage_request::Step;
use futures::{TryStreamExt as _, stream};
use serde_json::{Value as Json, json};

use crate::requests::{self, list, map, number, text};
use crate::responses::{self, array, object};

pub async fn collections(client: &Client, method: &str, request: &Json) -> Result<Json> {
    let name = text(&request["name"]);
    Ok(match method {
        "create" => json!(client.create_collection(&requests::spec(&request["spec"])).await?.spec.name),
        "get" => {
            let (collection, status) = client.get_collection(name).await?;
            json!({"collection": responses::collection(&collection), "status": {"records": status.records}})
        }
        "list" => array(&client.list_collections().await?, |collection| json!(collection.spec.name)),
        "list_models" => array(&client.list_models().await?, |model| json!(model.name)),
        "update" => {
            let add_fields = map(&request["add_fields"], requests::field_type);
            let change = CollectionChange { add_fields, ..Default::default() };
            responses::collection(&client.update_collection(name, &change).await?)
        }
        "update_aliases" => {
            let changes = list(&request["changes"], |change| AliasChange::Set {
                alias: text(&change["alias"]).to_owned(),
                collection: text(&change["collection"]).to_owned(),
            });
            json!(client.update_aliases(changes).await?)
        }
        "compact" => json!({"pending": client.compact_collection(Some(name), None, false).await?.pending}),
        "analyze" => {
            let analysis =
                client.analyze(text(&request["collection"]), text(&request["field"]), text(&request["text"]));
            array(&analysis.await?.tokens, |token| json!({"term": token.term, "position": token.position}))
        }
        "delete" => json!(client.delete_collection(name).await.map(drop)?),
        "branch" => json!(client.branch(text(&request["source"]), name).await?.time_ms),
        "rename" => json!(client.rename_collection(name, text(&request["to"])).await?),
        "promote" => json!(client.promote(name, false).await?.name),
        "undo" => json!(client.undo(name, Undo::default()).await?.to),
        "history" => array(&client.history(name, 0).await?.events, |event| json!(event.operation)),
        "changes" => {
            let diff = Changes::between(text(&request["from"]), text(&request["collection"]));
            let changes = client.changes(diff).map_ok(|page| page.changes).try_concat().await?;
            array(&changes, |change| responses::key(&change.record.key))
        }
        _ => panic!("unknown method `{method}`"),
    })
}

pub async fn records(client: &Client, method: &str, request: &Json) -> Result<Json> {
    // A stream is a list of messages.
    let first = request.get(0).unwrap_or(request);
    let name = text(&first["collection"]);
    let filter = requests::filter(first);
    let batches = stream::iter(list(request, requests::records));
    let keys = list(&request["keys"], requests::key);
    Ok(match method {
        "upsert" => {
            let records = requests::records(request);
            let mode = requests::write_mode(request);
            let upsert = client.upsert_despite_overload(name, records, mode, Duration::ZERO, has_short_delay);
            responses::upsert(&upsert.await?)
        }
        "upsert_stream" => responses::upsert(&client.upsert_stream(name, batches).await?),
        "replace" => {
            let result = client.replace(name, filter.expect("a filter"), batches).await?;
            json!({"written": result.written, "inserted": result.inserted, "removed": result.removed})
        }
        "delete" => {
            let result = match filter {
                Some(filter) => client.delete_filter(name, &filter).await?,
                None => client.delete_keys(name, keys).await?,
            };
            json!({"deleted": result.deleted})
        }
        "patch" => {
            let matching = &request["matching"];
            let result = match requests::filter(matching) {
                Some(filter) => client.patch_filter(name, &filter, requests::edit(matching)).await?,
                None => client.patch(name, list(&request["patches"]["patches"], requests::patch)).await?,
            };
            json!({"patched": result.patched, "conflicts": array(&result.conflicts, responses::conflict)})
        }
        "get" => {
            let result = client.get(name, Get::new(keys).with(requests::parts(request))).await?;
            array(&result.records, responses::record)
        }
        "scan" => {
            let mut pages = Vec::new();
            let mut next = Some(String::new());
            while let Some(token) = next {
                let page = client.scan(name, requests::scan(request).after(token)).await?;
                pages.push(array(&page.records, responses::record));
                next = page.next;
            }
            pages.into()
        }
        "plan_scan" => json!({"rows": client.plan_scan(name, requests::scan(request)).await?.rows}),
        "scan_stream" => {
            let records: Vec<_> = client.scan_all(name, requests::scan(request)).await?.try_collect().await?;
            array(&records, responses::record)
        }
        "count" if request["read"].is_object() => {
            let read = ReadOptions::new().postgres_lsn(text(&request["read"]["postgres_lsn"]));
            json!(client.clone().with_read(read).count(name, filter.as_ref()).await?.count)
        }
        "count" => json!(client.count(name, filter.as_ref()).await?.count),
        "aggregate" => {
            let mut aggregate = Aggregate::new();
            for (name, aggregation) in map(&request["aggregations"], requests::aggregation) {
                aggregate = aggregate.with(&name, aggregation);
            }
            let result = client.aggregate(name, aggregate).await?;
            json!({"results": object(&result.results, responses::aggregation)})
        }
        _ => panic!("unknown method `{method}`"),
    })
}

/// The Rust client lets its caller decide whether to wait for an overloaded server.
fn has_short_delay(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Wait(delay) if *delay <= Duration::from_secs(1))
}

pub async fn pipeline(client: &Client, reads: &Json) -> Result<Json> {
    let client = client.pipelined();
    let mut outcomes = Vec::new();
    for read in reads.as_array().expect("a list of reads") {
        outcomes.push(match records(&client, "count", &read["count"]).await {
            Ok(count) => json!({"count": {"count": count}}),
            Err(error) => json!({"failure": responses::error(&error)}),
        });
    }
    Ok(outcomes.into())
}

pub async fn search(client: &Client, method: &str, request: &Json) -> Result<Json> {
    let name = text(&request["collection"]);
    Ok(match method {
        "search" => responses::search(&client.search(name, requests::search(request)).await?),
        "search_batch" => {
            let name = text(&request["searches"][0]["collection"]);
            let searches = list(&request["searches"], requests::search);
            array(&client.search_batch(name, searches).await?, responses::search)
        }
        "neighbors" => {
            let options = match request["limit"].as_u64() {
                Some(limit) => Neighbors::default().limit(limit as u32),
                None => Neighbors::default()
                    .score_threshold(request["score_threshold"].as_f64().unwrap_or_default() as f32),
            };
            let pages: Vec<_> = client.neighbors(name, options).await?.try_collect().await?;
            let pairs: Vec<_> = pages.into_iter().flat_map(|page| page.pairs).collect();
            array(&pairs, |pair| {
                json!([responses::key(&pair.key), responses::key(&pair.neighbor), pair.score])
            })
        }
        "query" => {
            responses::search(&client.query(name, Query::new(requests::stage(&request["stage"]))).await?)
        }
        _ => panic!("unknown method `{method}`"),
    })
}

pub async fn cluster(client: &Client, method: &str, request: &Json) -> Result<Json> {
    Ok(match method {
        "describe" => json!({"placement": responses::placement(&client.describe().await?.0)}),
        "watch" => {
            let mut maps = pin!(client.watch(number(&request["after_epoch"])).await?);
            json!(maps.try_next().await?.as_ref().map(responses::placement))
        }
        "plan" => {
            let plan = client.plan(requests::plan(request)).await?;
            json!({"epoch": plan.epoch, "moves": array(&plan.moves, |m| json!({"collection": m.collection}))})
        }
        "apply" => {
            json!({"moves": client.apply(requests::plan(&request["plan"]), number(&request["epoch"])).await?})
        }
        "moves" => json!({"paused": client.moves().await?.paused}),
        "control" => {
            let name = format!("MOVE_CONTROL_{}", text(&request["control"]).to_uppercase());
            let control = v1::MoveControl::from_str_name(&name).expect("a control").into();
            let message =
                v1::ControlRequest { control, r#move: number(&request["move"]), bytes_per_second: None };
            json!(client.control(message).await?)
        }
        "status" => responses::status(&client.status().await?),
        "nodes" => json!({"nodes": array(&client.nodes().await?.nodes, |n| json!({"responds": n.responds}))}),
        "summary" => {
            json!({"totals": {"collections": client.summary().await?.totals.map(|t| t.collections)}})
        }
        "partitions" => {
            let collection = text(&request["collection"]).to_owned();
            let response = client.partitions(v1::PartitionsRequest { collection, partition: 0 }).await?;
            json!({"partitions": array(&response.partitions, |p| json!({"leader": p.leader}))})
        }
        "scale" => {
            let status = client.scale(request["to"].as_u64().map(|to| to as u32)).await?;
            json!({"status": responses::status(&status)})
        }
        "operate" => {
            let message = v1::OperateRequest {
                nodes_min: number(&request["nodes_min"]) as u32,
                nodes_max: number(&request["nodes_max"]) as u32,
                note: text(&request["note"]).to_owned(),
                metrics: None,
            };
            responses::status(&client.operate(message).await?)
        }
        "verify" => {
            let results = client.verify(request["collection"].as_str(), request["deep"] == true).await?;
            let results: Vec<_> = results.try_collect().await?;
            array(&results, |result| json!({"collection": result.collection, "divergent": result.divergent}))
        }
        "identify" => {
            let caller = client.identify().await?;
            json!({"has_authentication": caller.has_authentication, "tenant": caller.tenant})
        }
        "list_requests" => {
            json!({"requests": array(&client.list_requests().await?.requests, |r| json!(r.id))})
        }
        "cancel_request" => json!({"was_running": client.cancel_request(text(&request["id"])).await?}),
        "create_key" => {
            let name = text(&request["spec"]["name"]).to_owned();
            let grants = serde_json::from_value(request["spec"]["grants"].clone()).unwrap_or_default();
            json!({"id": client.create_key(v1::ApiKeySpec { name, grants, ..Default::default() }).await?.0})
        }
        "list_keys" => {
            let keys = client.list_keys().await?;
            json!({"keys": array(&keys, |key| json!({"id": key.id, "is_revoked": key.is_revoked}))})
        }
        "revoke_key" => json!(client.revoke_key(text(&request["id"])).await?),
        "list_syncs" => array(&client.list_syncs("").await?, |s| json!({"name": s.name, "term": s.term})),
        "update_sync" => {
            let (action, sync) = requests::sync_update(request);
            json!({"term": client.update_sync(action, sync).await?})
        }
        "usage" => {
            let tenants = client.usage(request["tenant"].as_str()).await?;
            json!({"tenants": array(&tenants, |t| json!({"tenant": t.tenant, "collections": t.collections}))})
        }
        _ => panic!("unknown method `{method}`"),
    })
}

pub async fn backups(client: &Client, method: &str, request: &Json) -> Result<Json> {
    let node = number(&request["node"]);
    let collection_id = text(&request["collection_id"]).to_owned();
    Ok(match method {
        "list" => json!({"total": client.list_backups(Default::default()).await?.total}),
        "jobs" => {
            let jobs = client.backup_jobs(v1::BackupJobsRequest {}).await?.jobs;
            json!({"jobs": array(&jobs, |job| json!({"id": job.id}))})
        }
        "create" => client.create_backup(Default::default()).await.map(|_| json!({}))?,
        "restore" => {
            let backup = text(&request["backup"]).to_owned();
            client.restore_backup(v1::RestoreBackupRequest { backup, ..Default::default() }).await?;
            json!({})
        }
        "cut" => {
            let collections = list(&request["collections"], |name| text(name).to_owned());
            responses::cut(&client.take_cut(v1::CutRequest { collections, ..Default::default() }).await?)
        }
        "keep" => {
            let release = request["release"] == true;
            client.keep_cut(v1::KeepCutRequest { node, cut: number(&request["cut"]), release }).await?;
            json!({})
        }
        "describe" => {
            json!({"records": client.describe_cut(requests::cut_partition(request)).await?.records})
        }
        "read" => {
            let content = Some(requests::cut_partition(&request["content"]));
            let bytes = number(&request["bytes"]) as u32;
            json!(
                client
                    .read_cut(v1::ReadCutRequest { content, bytes, ..Default::default() })
                    .await?
                    .data
                    .len()
            )
        }
        "stage" => {
            let step = request.get("begin").map(requests::schema).map_or(Step::Finish(true), Step::Begin);
            let message = v1::StageRequest { node, collection_id, ordinal: 0, step: Some(step) };
            let content = client.stage_restore(message).await?.content;
            json!({"content": content.map(|content| json!({"records": content.records}))})
        }
        "commit" => {
            let schema = Some(requests::schema(&request["schema"]));
            let message = v1::CommitRestoreRequest {
                collection_id,
                schema,
                nodes: list(&request["nodes"], number),
                ..Default::default()
            };
            json!({"skipped_aliases": client.commit_restore(message).await?.skipped_aliases})
        }
        _ => panic!("unknown method `{method}`"),
    })
}
