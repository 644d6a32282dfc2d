//! The settings in `docs/operate/tokens.md`, with tokens in the shapes that the providers' own
//! documents show.

use serde_json::{Value, json};

use super::{World, signing::Key};

/// The first block of TOML after the name of `provider`.
async fn configured_for(provider: &str) -> World {
    let guide = include_str!("../../../../../../docs/operate/tokens.md");
    let (_, rest) = guide.split_once(&format!("**{provider}.**")).unwrap();
    let (settings, _) = rest.split_once("```toml").unwrap().1.split_once("```").unwrap();
    World::with(settings, Key::of("RS256")).await
}

/// Checks that `claims` are those of `user` without any scope, and that the two changes give one
/// each.
async fn check(world: &World, claims: &Value, user: &str, support: &Value, erase: &Value) {
    for (change, scopes) in
        [(&json!({}), (false, false)), (support, (true, false)), (erase, (false, true))]
    {
        let mut claims = claims.clone();
        claims.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        let identity = world.read(&claims).await.unwrap();
        assert_eq!((identity.may_diagnose, identity.may_erase), scopes, "{claims}");
        assert!(identity.may_erase || identity.is_of(&user.parse().unwrap()), "{claims}");
    }
}

const UUID: &str = "5be86359-073c-434b-ad2d-a3932222dabe";

#[tokio::test]
async fn keycloak_has_roles_in_an_object() {
    let claims = json!({
        "iss": "https://sso.example.org/realms/chat", "aud": ["oncekey", "account"], "sub": UUID,
        "typ": "Bearer", "azp": "app", "scope": "openid email oncekey:support", "preferred_username": "alice",
        "realm_access": {"roles": ["offline_access", "default-roles-chat"]},
        "resource_access": {"account": {"roles": ["manage-account"]}},
    });
    let role = |name| json!({"realm_access": {"roles": ["offline_access", name]}});
    let world = configured_for("Keycloak").await;
    check(&world, &claims, UUID, &role("oncekey:support"), &role("oncekey:erase")).await;
}

#[tokio::test]
async fn auth0_has_permissions_and_claims_named_by_urls() {
    let claims = json!({
        "iss": "https://chat.eu.auth0.com/", "sub": "auth0|6553da60a54af58e29493993", "azp": "app",
        "aud": ["https://keys.example.org", "https://chat.eu.auth0.com/userinfo"],
        "scope": "openid profile oncekey:support", "permissions": [], "https://keys.example.org/device": "2",
    });
    let support = json!({"permissions": ["oncekey:support"]});
    let erase = json!({
        "sub": "erase@clients", "aud": "https://keys.example.org", "gty": "client-credentials",
        "permissions": ["oncekey:erase"],
    });
    let world = configured_for("Auth0").await;
    check(&world, &claims, "auth0|6553da60a54af58e29493993", &support, &erase).await;
    assert_eq!(world.read(&claims).await.unwrap().device, "2".parse().ok());
}

#[tokio::test]
async fn entra_names_its_user_in_oid_and_lists_up_to_200_groups() {
    let claims = json!({
        "iss": "https://login.microsoftonline.com/TENANT-ID/v2.0", "aud": "APPLICATION-ID", "ver": "2.0",
        "sub": "HKZpfaHyWadeOouYlitjrI-KffTm222X5rrV3xDqfKQ", "oid": UUID, "tid": "TENANT-ID",
        "scp": "access_as_user", "groups": vec![UUID; 200],
    });
    let erase = json!({"scp": null, "idtyp": "app", "roles": ["oncekey:erase"]});
    let world = configured_for("Microsoft Entra ID").await;
    check(&world, &claims, UUID, &json!({"roles": ["oncekey:support"]}), &erase).await;
}

#[tokio::test]
async fn cognito_names_the_client_and_no_audience() {
    let issuer = "https://cognito-idp.eu-west-1.amazonaws.com/POOL-ID";
    let claims = json!({
        "iss": issuer, "aud": null, "client_id": "APP-CLIENT-ID", "sub": UUID, "token_use": "access",
        "scope": "aws.cognito.signin.user.admin", "username": "alice", "device_key": "eu-west-1_a",
    });
    let support = json!({"cognito:groups": ["oncekey:support"]});
    let erase = json!({"cognito:groups": ["oncekey:erase"]});
    let world = configured_for("Amazon Cognito").await;
    check(&world, &claims, UUID, &support, &erase).await;
    let id_token = json!({"iss": issuer, "aud": "APP-CLIENT-ID", "token_use": "id"});
    let detail = world.read(&id_token).await.err().unwrap().detail;
    assert_eq!(detail, "the claim client_id is missing (auth.audience_claim)");
}

#[tokio::test]
async fn firebase_has_custom_claims_beside_its_own() {
    let user = "kQ8vXhT2mYcN4bLr7sWp1aZd9fE3";
    let claims = json!({
        "iss": "https://securetoken.google.com/PROJECT-ID", "aud": "PROJECT-ID", "sub": user, "user_id": user,
        "firebase": {"identities": {"email": ["alice@example.org"]}, "sign_in_provider": "password"},
    });
    let scope = |name| json!({ "scope": name });
    let world = configured_for("Firebase").await;
    check(&world, &claims, user, &scope("oncekey:support"), &scope("oncekey:erase")).await;
}
